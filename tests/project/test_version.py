"""pyproject.toml is the only source of the project's version."""

import tomllib

import yaml
from packaging.version import Version

from scripts.write_manifests import ROOT, versioned_files
from tests.compatibility.versions import RELEASES

VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]


def test_version_is_above_every_release():
    """Otherwise `pip install --upgrade` keeps the released code."""
    assert Version(VERSION) > max(map(Version, RELEASES))


def test_the_chart_and_the_images_have_the_version():
    files = versioned_files()
    assert {"Dockerfile", "Chart.yaml"} <= {path.name for path in files}
    for path, content in files.items():
        assert path.read_text() == content, f"{path}: run `make manifests`"
    chart = yaml.safe_load((ROOT / "k8s/chart/Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == VERSION

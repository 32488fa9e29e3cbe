"""`make audit`: a reason for every pinned package, and what is in the images."""

import importlib.metadata
import importlib.util
import json
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
from packaging.markers import Marker
from packaging.requirements import Requirement

from tests.support.messages import mentions

pytestmark = pytest.mark.integration

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(scope="module")
def audit() -> Any:
    """The script as a module."""
    spec = importlib.util.spec_from_file_location("audit", ROOT / "scripts" / "audit.py")
    module = importlib.util.module_from_spec(spec)
    sys.modules["audit"] = module
    spec.loader.exec_module(module)
    yield module
    del sys.modules["audit"]


@pytest.fixture(scope="module")
def written(audit: Any, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The files that an offline audit writes."""
    folder = tmp_path_factory.mktemp("audit")
    sys_argv, sys.argv = sys.argv, ["audit", "--offline", "--output", str(folder)]
    try:
        audit.main()
    finally:
        sys.argv = sys_argv
    return folder


def bill(folder: Path, name: str) -> dict[str, Any]:
    return json.loads((folder / f"sbom-{name}.cdx.json").read_text())


def purls(document: dict[str, Any]) -> set[str]:
    return {x["purl"] for x in document["components"]}


def pins() -> dict[str, str]:
    lines = (ROOT / "requirements.lock").read_text().splitlines()
    parts = (x.partition(";") for x in lines if not x.startswith("#"))
    return dict(pin.split("==") for pin, _, when in parts if not when or Marker(when).evaluate())


def test_every_pinned_package_is_listed_with_a_reason(written: Path) -> None:
    rows = {x.split()[0]: x for x in (written / "packages.txt").read_text().splitlines()}
    assert set(rows) == {f"{name}=={version}" for name, version in pins().items()}
    without = [x for x in rows.values() if "asked for: " not in x and "needed by " not in x]
    assert not without
    assert "needed by aiohttp >=" in rows[f"aiosignal=={pins()['aiosignal']}"], "with its range"
    assert "asked for: dependencies, grpcio>=" in rows[f"grpcio=={pins()['grpcio']}"]
    assert "asked for: extra chaos, docker>=" in rows[f"docker=={pins()['docker']}"]


def test_the_bill_of_the_environment_is_the_lock_with_its_dependencies(written: Path) -> None:
    document = bill(written, "environment")
    assert (document["bomFormat"], document["specVersion"]) == ("CycloneDX", "1.6")
    assert purls(document) == {f"pkg:pypi/{name}@{version}" for name, version in pins().items()}
    needs = {x["ref"]: set(x.get("dependsOn", ())) for x in document["dependencies"]}
    named = {name: f"pkg:pypi/{name}@{version}" for name, version in pins().items()}
    assert named["aiosignal"] in needs[named["aiohttp"]]
    assert named["grpcio"] in needs["decoupled-diloco"]
    assert named["aiosignal"] not in needs["decoupled-diloco"]


@pytest.mark.parametrize("name", ["environment", "synchronizer", "learner", "link", "deployment"])
def test_a_bill_is_as_the_schema_of_cyclonedx_wants_it(written: Path, name: str) -> None:
    validator = JsonStrictValidator(SchemaVersion.V1_6)
    text = (written / f"sbom-{name}.cdx.json").read_text()
    assert validator.validate_str(text) is None
    assert validator.validate_str(text.replace('"type": "application"', '"type": "none"'))


def test_images_hold_what_they_run_on_and_nothing_that_only_tests_need(written: Path) -> None:
    for name in ("synchronizer", "learner"):
        found = purls(bill(written, name))
        names = {x.partition("@")[0].removeprefix("pkg:pypi/") for x in found}
        assert {"grpcio", "uvloop", "tokenizers", "xxhash", "yarl"} <= names
        of_learners = {"torch", "sympy", "matplotlib", "pillow"}
        assert of_learners & names == (of_learners if name == "learner" else set())
        assert not {"pytest", "ruff", "mypy", "docker", "hypothesis"} & names
        assert "pkg:docker/python@3.14-slim-bookworm" in found
    assert purls(bill(written, "link")) == {
        "pkg:docker/python@3.14-slim-bookworm", "pkg:deb/debian/iproute2",
    }  # fmt: skip


def test_images_from_elsewhere_are_those_of_the_manifests(written: Path) -> None:
    found = purls(bill(written, "deployment"))
    services = yaml.safe_load((ROOT / "compose/observability.yaml").read_text())["services"]
    for service in services.values():
        name, _, version = service["image"].rpartition(":")
        assert f"pkg:docker/{name}@{version}" in found
    assert not [x for x in found if "decoupled-diloco" in x]


@pytest.mark.parametrize(
    ("reference", "purl"),
    [
        ("redis:7", "pkg:docker/redis@7"),
        ("grafana/grafana:1.2", "pkg:docker/grafana/grafana@1.2"),
        ("ghcr.io/a/b:1", "pkg:docker/a/b@1?repository_url=ghcr.io"),
        ("redis@sha256:ab", "pkg:docker/redis@sha256:ab"),
    ],
)
def test_an_image_is_named_as_package_urls_name_it(audit: Any, reference: str, purl: str) -> None:
    assert audit.image_component(reference).purl.to_string() == purl


def test_an_unneeded_or_uninstalled_pin_is_reported(audit: Any) -> None:
    version = importlib.metadata.version("click")
    pinned = {"click": version, "grpcio": "0.1", "no-such-package": "1.0"}
    packages = audit.explained(pinned, [(Requirement("grpcio"), "here")])
    told = audit.problems(packages)
    assert any(mentions(x, f"click=={version}", "make lock") for x in told)
    assert any(mentions(x, "no-such-package==1.0", "make test") for x in told)
    assert any(x.startswith("grpcio: 0.1 is pinned, ") for x in told)


def test_a_package_without_a_reason_fails_the_audit(
    audit: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """One that is installed, and that the lock would pin though nothing wants it any more."""
    asked = [x for x in audit.asked_for() if x[0].name != "uvloop"]
    arguments = ["audit", "--offline", "--output", str(tmp_path)]
    monkeypatch.setattr(sys, "argv", arguments)
    assert audit.main() == 0
    number = len(pins())
    assert f"{number} pinned packages, {number} with a reason" in capsys.readouterr().out
    monkeypatch.setattr(audit, "asked_for", lambda: asked)
    assert audit.main() == 1
    told = capsys.readouterr().out
    assert mentions(told, f"uvloop=={pins()['uvloop']}", "make lock")
    assert f"{number} pinned packages, {number - 1} with a reason" in told
    assert "NO REASON" in (tmp_path / "packages.txt").read_text()


@pytest.mark.release
def test_advisories_are_asked_for_where_a_database_answers_and_decide_the_exit_code(
    audit: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    tool = tmp_path / "pip-audit"
    tool.write_text(f'#!/bin/sh\necho "$@" > {tmp_path}/asked\nexit 1\n')
    tool.chmod(0o755)
    monkeypatch.setattr(audit, "audit_tool", lambda _: tool)
    monkeypatch.setattr(audit, "problems", lambda _: [])
    monkeypatch.setattr(sys, "argv", ["audit", "--output", str(tmp_path / "out")])
    monkeypatch.setattr(audit, "is_reachable", lambda _: True)
    assert audit.main() == 1
    assert (
        f"--requirement {ROOT / 'requirements.lock'} --no-deps" in (tmp_path / "asked").read_text()
    )
    monkeypatch.setattr(audit, "is_reachable", lambda _: False)
    assert audit.main() == 0
    assert mentions(capsys.readouterr().out, "no advisories", "api.osv.dev")


def test_a_database_without_a_server_is_unreachable(audit: Any) -> None:
    assert not audit.is_reachable("http://127.0.0.1:9/")

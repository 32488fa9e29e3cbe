"""The wheel is complete: packages, type information, protos and the C kernels."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = {
    "decoupled_diloco": ROOT / "decoupled_diloco",
    "synchronizer_server": ROOT / "synchronizer_server",
    "learner_client": ROOT / "learner_client",
    "diloco_fleet": ROOT / "diloco_fleet",
}
SCHEMAS = ROOT / "protos"
SHIPPED = {".py", ".pyi", ".typed", ".lua", ".toml", ".html", ".js", ".css", ".svg"}
EXTENSION = "decoupled_diloco/kernels/_native.abi3.so"
MERGE = """
import numpy as np
from decoupled_diloco import kernels
from decoupled_diloco.layout import TensorSpec, layout_in
from decoupled_diloco.settings import RunSettings
from synchronizer_server.fragments.merger import Merger

run = RunSettings(num_fragments=2, overlap=1, merge="average")
tensors = [TensorSpec(name=name, shape=(3,), dtype="float32") for name in "ab"]
merger = Merger(layout_in(run, tensors), run, term=1)
for values, weight in (([1, 2, 3], 1.0), ([5, 6, -1], 3.0)):
    staged, _ = merger.decode("fp32", np.array(values, np.float32).tobytes(), 0)
    merger.add(1, 0, staged, weight)
print(kernels.__file__, kernels.IMPLEMENTATION, merger.take_sum(1).dense().tolist(), sep="\\n")
"""

needs_compiler = pytest.mark.skipif(
    not (shutil.which("gcc") and Path(sysconfig.get_path("include"), "Python.h").exists()),
    reason="gcc or Python's headers are missing",
)


def python(*arguments, cwd, **variables):
    environment = os.environ | {"REQUIRE_C_KERNELS": "0"} | variables
    command = [sys.executable, *map(str, arguments)]
    return subprocess.run(
        command, check=False, cwd=cwd, env=environment, capture_output=True, text=True
    )


@pytest.fixture(scope="module")
def sdist(tmp_path_factory) -> Path:
    """An sdist, built beside the tree from a copy that holds a stale extension."""
    source = tmp_path_factory.mktemp("source")
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    for folder in (*PACKAGES.values(), SCHEMAS):
        ignore = shutil.ignore_patterns("__pycache__", "*.egg-info")
        shutil.copytree(folder, source / folder.relative_to(ROOT), ignore=ignore)
    (source / EXTENSION).write_text("stale")
    done = python("-m", "build", "--sdist", "--no-isolation", cwd=source)
    assert done.returncode == 0, done.stderr
    (found,) = (source / "dist").iterdir()
    return found


def pip_wheel(sdist, folder, **variables):
    options = ["--quiet", "--no-deps", "--no-build-isolation", "--no-index", "--no-cache-dir"]
    return python("-m", "pip", "wheel", *options, sdist, cwd=folder, **variables)


def wheel_of(sdist, folder, **variables) -> Path:
    done = pip_wheel(sdist, folder, **variables)
    assert done.returncode == 0, done.stderr
    (wheel,) = folder.glob("*.whl")
    return wheel


@pytest.fixture(scope="module")
def wheel(sdist, tmp_path_factory) -> Path:
    return wheel_of(sdist, tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def numpy_wheel(sdist, tmp_path_factory) -> Path:
    return wheel_of(sdist, tmp_path_factory.mktemp("numpy-wheel"), CC="false")


def names_in(wheel) -> set[str]:
    with zipfile.ZipFile(wheel) as archive:
        return set(archive.namelist())


@pytest.fixture(params=["numpy_wheel", pytest.param("wheel", marks=pytest.mark.release)])
def wheel_names(request) -> set[str]:
    return names_in(request.getfixturevalue(request.param))


def merge_with(wheel, folder) -> list[str]:
    """Merges two outer gradients with a wheel's code; returns its kernels and the result."""
    shutil.unpack_archive(wheel, folder, "zip")
    # Without `site`, an editable install cannot supply a module that the wheel lacks.
    libraries = [x for x in sys.path if x.endswith("-packages")]
    done = python("-S", "-c", MERGE, cwd=folder, PYTHONPATH=os.pathsep.join(libraries))
    assert done.returncode == 0, done.stderr
    origin, *found = done.stdout.splitlines()
    assert Path(origin).is_relative_to(folder)
    return found


@pytest.mark.release
@needs_compiler
def test_the_wheel_merges_with_c_kernels_of_the_stable_abi(wheel, tmp_path):
    assert "-cp311-abi3-" in wheel.name
    assert [x for x in names_in(wheel) if x.endswith(".so")] == [EXTENSION]
    assert merge_with(wheel, tmp_path) == ["C", "[4.0, 5.0, 0.0]"]


def test_without_a_compiler_the_wheel_merges_with_numpy(numpy_wheel, tmp_path):
    assert merge_with(numpy_wheel, tmp_path) == ["NumPy", "[4.0, 5.0, 0.0]"]
    assert not list(tmp_path.rglob("*.so"))


def test_a_build_that_requires_the_c_kernels_fails_without_a_compiler(sdist, tmp_path):
    done = pip_wheel(sdist, tmp_path, CC="false", REQUIRE_C_KERNELS="1")
    assert done.returncode != 0
    assert "false" in done.stderr
    assert not list(tmp_path.glob("*.whl"))


def test_the_wheel_holds_every_module_stub_proto_and_type_marker(wheel_names):
    wanted = {
        f"{package}/{path.relative_to(folder)}"
        for package, folder in PACKAGES.items()
        for path in folder.rglob("*")
        if path.suffix in SHIPPED
    }
    wanted |= {str(path.relative_to(SCHEMAS)) for path in SCHEMAS.rglob("*.proto")}
    wanted |= {str(path.relative_to(ROOT)) for path in ROOT.glob("diloco_fleet/templates/*")}
    missing = sorted(wanted - wheel_names)
    assert not missing, f"missing in the wheel (pyproject: packages, package-data): {missing}"
    for package in PACKAGES:
        assert f"{package}/py.typed" in wheel_names


def test_the_wheel_holds_nothing_else(wheel_names):
    roots = {name.partition("/")[0] for name in wheel_names}
    assert {root for root in roots if not root.endswith(".dist-info")} == set(PACKAGES)


def test_the_wheel_carries_licence_and_commands(wheel_names):
    endings = {name.partition(".dist-info/")[2] for name in wheel_names}
    assert {"licenses/LICENSE", "entry_points.txt", "METADATA"} <= endings

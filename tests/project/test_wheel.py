"""The wheel is pure and complete: packages, type information and protos."""

import os
import shutil
import subprocess
import sys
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
print(kernels.__file__, merger.take_sum(1).dense().tolist(), sep="\\n")
"""


def python(*arguments, cwd, **variables):
    environment = os.environ | variables
    command = [sys.executable, *map(str, arguments)]
    return subprocess.run(
        command, check=False, cwd=cwd, env=environment, capture_output=True, text=True
    )


@pytest.fixture(scope="module")
def sdist(tmp_path_factory) -> Path:
    """An sdist, built beside the tree from a copy."""
    source = tmp_path_factory.mktemp("source")
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    for folder in (*PACKAGES.values(), SCHEMAS):
        ignore = shutil.ignore_patterns("__pycache__", "*.egg-info")
        shutil.copytree(folder, source / folder.relative_to(ROOT), ignore=ignore)
    done = python("-m", "build", "--sdist", "--no-isolation", cwd=source)
    assert done.returncode == 0, done.stderr
    (found,) = (source / "dist").iterdir()
    return found


@pytest.fixture(scope="module")
def wheel(sdist, tmp_path_factory) -> Path:
    """A wheel, built without a C compiler."""
    folder = tmp_path_factory.mktemp("wheel")
    options = ["--quiet", "--no-deps", "--no-build-isolation", "--no-index", "--no-cache-dir"]
    done = python("-m", "pip", "wheel", *options, sdist, cwd=folder, CC="false")
    assert done.returncode == 0, done.stderr
    (found,) = folder.glob("*.whl")
    return found


@pytest.fixture
def wheel_names(wheel) -> set[str]:
    with zipfile.ZipFile(wheel) as archive:
        return set(archive.namelist())


def test_the_wheel_is_pure(wheel, wheel_names):
    assert wheel.name.endswith("-py3-none-any.whl")
    assert not [x for x in wheel_names if x.endswith((".so", ".c", ".h"))]


@pytest.mark.release
def test_the_wheel_merges_without_any_program_or_writable_cache(wheel, tmp_path):
    shutil.unpack_archive(wheel, tmp_path, "zip")
    # Permissions would not stop root, but a file in the place of a folder does.
    (blocked := tmp_path / "decoupled_diloco/kernels/__pycache__").touch()
    caches = dict.fromkeys(("HOME", "XDG_CACHE_HOME"), str(blocked))
    # Without `site`, an editable install cannot supply a module that the wheel lacks.
    libraries = os.pathsep.join(x for x in sys.path if x.endswith("-packages"))
    variables = caches | {"PATH": "", "PYTHONPATH": libraries, "NUMBA_DISABLE_JIT": "1"}
    done = python("-S", "-c", MERGE, cwd=tmp_path, **variables)
    warning = "every start compiles the kernels again; set XDG_CACHE_HOME to a writable folder\n"
    assert (done.returncode, done.stderr) == (0, warning)
    origin, merged = done.stdout.splitlines()
    assert Path(origin).is_relative_to(tmp_path)
    assert merged == "[4.0, 5.0, 0.0]"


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

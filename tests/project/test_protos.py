"""The generated modules match their protos, and buf reports no problems."""

import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from decoupled_diloco.protocol import ours

ROOT = Path(__file__).resolve().parents[2]
PROTOS = ROOT / "protos"
GENERATED = ("*_pb2.py", "*_pb2.pyi", "*_pb2_grpc.py", "*_pb2_grpc.pyi")
PROGRAMS = Path(sys.executable).parent


def generated_under(folder: Path) -> dict[str, str]:
    return {
        str(path.relative_to(folder)): path.read_text()
        for pattern in GENERATED
        for path in (folder / "decoupled_diloco").rglob(pattern)
    }


@pytest.fixture(scope="module")
def fresh(tmp_path_factory) -> dict[str, str]:
    """All modules as they are generated now."""
    out = tmp_path_factory.mktemp("generated")
    files = [str(path.relative_to(PROTOS)) for path in sorted(PROTOS.rglob("*.proto"))]
    outputs = [f"--{kind}_out={out}" for kind in ("python", "grpc_python", "mypy", "mypy_grpc")]
    plugins = [
        f"--plugin=protoc-gen-{name}={PROGRAMS / f'protoc-gen-{name}'}"
        for name in ("mypy", "mypy_grpc")
    ]
    command = [sys.executable, "-m", "grpc_tools.protoc", "-I.", *plugins, *outputs, *files]
    done = subprocess.run(command, check=False, cwd=PROTOS, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return generated_under(out)


def test_the_generated_modules_are_those_of_the_protos(fresh):
    committed = generated_under(ROOT)
    assert sorted(committed) == sorted(fresh), "run make protos"
    differing = [name for name, text in fresh.items() if committed[name] != text]
    assert not differing, "run make protos"


def test_the_declared_protobuf_range_starts_where_generated_code_does(fresh):
    stamps = set(re.findall(r"# Protobuf Python Version: (\S+)", "\n".join(fresh.values())))
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    (declared,) = (d for d in project["dependencies"] if d.startswith("protobuf"))
    assert stamps == {re.search(r">=([\d.]+)", declared).group(1)}


@pytest.mark.parametrize(
    "arguments", [["lint"], ["format", "--diff", "--exit-code"]], ids=["lint", "format"]
)
def test_buf_reports_no_problems(arguments):
    command = [PROGRAMS / "buf", *arguments, "protos"]
    done = subprocess.run(command, check=False, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


# -- the wire of released versions ----------------------------------------------------------------

RELEASED = PROTOS / "released"


def broken(protos: Path, image: Path) -> str:
    """The breaking changes that buf finds against a released version; empty if none."""
    command = [PROGRAMS / "buf", "breaking", protos, "--against", image]
    done = subprocess.run(command, check=False, cwd=ROOT, capture_output=True, text=True)
    assert (done.returncode == 0) == (not done.stdout), done.stderr
    return done.stdout


def test_the_previous_version_is_kept_and_unsupported_ones_are_not():
    kept = {int(path.stem) for path in RELEASED.iterdir()}
    assert kept in ({ours().oldest}, {ours().oldest, ours().newest}), "make released-protos"


@pytest.mark.parametrize("image", sorted(RELEASED.iterdir()), ids=lambda path: path.stem)
def test_nothing_breaks_the_wire_of_a_version_that_is_still_spoken(image):
    assert not broken(PROTOS, image), "give a field a new number; never change what is there"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("  uint64 own_step = 3;\n", ""),
        ("uint64 own_step = 3;", "uint64 own_step = 99;"),
        ("uint64 own_step = 3;", "double own_step = 3;"),
        ("uint64 own_step = 3;", "uint64 step = 3;"),
    ],
)
def test_breaking_changes_are_reported(before, after, tmp_path):
    protos = tmp_path / "protos"
    shutil.copytree(PROTOS, protos, ignore=shutil.ignore_patterns("released"))
    path = protos / "decoupled_diloco" / "v1" / "types.proto"
    text = path.read_text()
    assert text.count(before) == 1
    path.write_text(text.replace(before, after))
    assert "own_step" in broken(protos, RELEASED / f"{ours().oldest}.binpb")

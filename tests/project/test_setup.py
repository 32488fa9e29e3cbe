"""The environment that make sets up: which torch, and clear words where it cannot be."""

import importlib.metadata
import importlib.util
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from scripts import write_lock
from tests.support.messages import mentions

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def setup():
    """The script as a module."""
    path = ROOT / "scripts" / "setup_environment.py"
    spec = importlib.util.spec_from_file_location("setup_environment", path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    module.PINNED_TORCH_PYTHON = sys.version_info[:2]  # whichever Python runs the tests
    return module


@pytest.mark.parametrize(
    "version",
    ["2.9.1", "2.10.0", "2.10", "2.10.0+cu126", "2.11.0", "2.13.0+cpu", "2.99", "3.0.0"],
)
def test_the_range_of_torch_is_read_as_pip_reads_it(setup, version):
    wanted = setup.torch_range()
    assert setup.in_range(version, wanted) is (version in SpecifierSet(wanted))


def test_a_missing_or_unsupported_torch_is_left_alone_with_a_clear_error(setup, monkeypatch):
    answers = {"missing": (1, ""), "old": (0, '"1.13.1+cu117"'), "good": (0, '"2.11.0+cu130"')}

    def answer(name):
        code, output = answers[name]
        result = SimpleNamespace(returncode=code, stdout=output)
        monkeypatch.setattr(setup.subprocess, "run", lambda *args, **kwargs: result)
        return setup.find_existing_torch()

    assert answer("good") == "2.11.0+cu130"
    with pytest.raises(SystemExit, match="has no working torch"):
        answer("missing")
    with pytest.raises(SystemExit, match=r"is 1\.13\.1\+cu117 and this needs >=2\.10,<3"):
        answer("old")


def test_an_existing_torch_is_never_installed_over(setup, monkeypatch):
    calls = []

    def record(python, *arguments):
        names = [Path(a) for a in arguments if a.endswith(".txt")]
        calls.append((arguments, names[0].read_text()))

    monkeypatch.setattr(setup, "pip", record)
    setup.install_around(Path("python"), "2.11.0")
    ((arguments, text),) = calls
    assert "--no-deps" in arguments
    assert "numpy==" in text
    assert not re.search(r"^torch\b", text, flags=re.MULTILINE)


@pytest.mark.parametrize(("exit_code", "is_done"), [(0, True), (1, False), (None, False)])
def test_uv_never_chooses_torch_and_pip_covers_for_it(
    setup, tmp_path, monkeypatch, *, exit_code, is_done
):
    if exit_code is not None:
        script = f'#!/bin/sh\nfor last; do :; done; /bin/cp "$last" "$0.txt"; exit {exit_code}\n'
        (tmp_path / "uv").write_text(script)
        (tmp_path / "uv").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert setup.install_with_uv(Path("python"), setup.LOCK) is is_done
    if exit_code is not None:
        assert pins_of(setup.LOCK).keys() - pins_of(tmp_path / "uv.txt").keys() == {"torch"}


@pytest.mark.parametrize(
    ("choice", "index", "expected"),
    [
        ("cpu", None, ["--extra-index-url", "probed"]),
        ("cpu", "", []),
        ("cpu", "mine", ["--extra-index-url", "mine"]),
        ("cuda", None, []),
        ("cuda", "mine", ["--extra-index-url", "mine"]),
    ],
)
def test_the_index_for_torch_follows_the_choice(setup, monkeypatch, choice, index, expected):
    seen = []
    monkeypatch.setattr(setup, "pip", lambda python, *arguments: seen.extend(arguments))
    monkeypatch.setattr(setup, "probe_cpu_index", lambda: "probed")
    setup.install_pinned(Path("python"), choice, index)
    assert seen == [*expected, "--requirement", str(setup.LOCK)]


def test_uv_adds_the_libraries_of_the_torch_that_pip_has_chosen(setup, monkeypatch):
    calls = []
    for name in ("pip", "uv"):
        monkeypatch.setattr(setup, name, lambda _, *given, name=name: calls.append((name, *given)))
    setup.install_pinned(Path("python"), "cpu", "mine", has_uv=True)
    torch = "--constraint", str(setup.LOCK), "torch"
    assert calls == [
        ("pip", "--extra-index-url", "mine", "--no-deps", *torch),
        ("uv", *torch),
        ("pip", "--extra-index-url", "mine", "--requirement", str(setup.LOCK)),
    ]


def pins_of(lock: Path) -> dict[str, str]:
    return dict(x.split("==") for x in lock.read_text().splitlines() if not x.startswith("#"))


@pytest.mark.parametrize("name", write_lock.LAYERS)
def test_integrations_are_pinned_apart_and_bring_no_torch(name):
    below, layer = pins_of(write_lock.LOCK), pins_of(write_lock.LAYERS[name])
    for requirement in map(Requirement, write_lock.wanted_by_layer(name)):
        assert (below | layer)[requirement.name] in requirement.specifier, requirement
    assert "torch" not in layer
    assert not {"datasets", "lightning", "tensorboard", "transformers", "wandb"} & below.keys()


def test_the_lock_pins_everything_that_pyproject_asks_for():
    pins = pins_of(write_lock.LOCK)
    document = tomllib.loads((ROOT / "pyproject.toml").read_text())
    extras = document["project"]["optional-dependencies"]
    wanted = [
        *document["project"]["dependencies"],
        *document["dependency-groups"]["dev"],
        *(text for name in extras.keys() - write_lock.LAYERED_EXTRAS for text in extras[name]),
    ]
    for requirement in map(Requirement, wanted):
        assert pins[requirement.name] in requirement.specifier, requirement
    assert pins["torch"] == "2.13.0"


@pytest.mark.skipif(shutil.which("make") is None, reason="make is not installed")
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["TORCH=gpu", "test"], "TORCH is 'gpu'; one of cpu, cuda, existing"),
        (["proof-of-nothing"], "no proof is called of-nothing"),
    ],
)
def test_make_refuses_what_it_does_not_know(arguments, message):
    done = subprocess.run(
        ["make", *arguments], check=False, cwd=ROOT, capture_output=True, text=True
    )
    assert done.returncode != 0
    assert message in done.stderr


def test_setup_refuses_a_python_that_cannot_serve():
    done = subprocess.run(
        [ROOT / "scripts" / "setup.sh", "--print-python"],
        check=False,
        env={"PATH": "/usr/bin:/bin", "PYTHON": "/nonexistent/python"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 64
    assert mentions(done.stderr, "/nonexistent/python", "3.14")
    done = subprocess.run(
        [ROOT / "scripts" / "setup.sh", "--print-python"],
        check=False,
        env={"PATH": "/usr/bin:/bin", "PYTHON": sys.executable},
        capture_output=True,
        text=True,
    )
    assert done.stdout.strip() == sys.executable


@pytest.mark.parametrize(
    ("target", "script"),
    [
        ("test-services", "service-tests.sh"),
        ("test-containers", "container-tests.sh"),
        ("test-k8s", "k8s-tests.sh"),
    ],
)
def test_scripts_test_in_the_environment_when_its_base_python_is_named(tmp_path, target, script):
    shutil.copy(ROOT / "Makefile", tmp_path)
    stand_in = tmp_path / "scripts" / script
    stand_in.parent.mkdir()
    stand_in.write_text('#!/bin/sh\necho "$PYTHON"\n')
    stand_in.chmod(0o755)
    done = subprocess.run(
        ["make", "--assume-old=.venv/.installed-cpu", target, "PYTHON=/opt/python3"],
        check=True,
        cwd=tmp_path,
        env={"PATH": "/usr/bin:/bin"},
        capture_output=True,
        text=True,
    )
    assert done.stdout.strip() == str(tmp_path.resolve() / ".venv/bin/python")


@pytest.mark.parametrize("version", ["3.14", "3.15"])
def test_the_lock_is_complete_for_each_python(version):
    """TORCH=existing follows no dependencies."""
    python = {"python_full_version": f"{version}.0", "python_version": version, "extra": ""}

    def select(texts):
        wanted = (x for x in map(Requirement, texts) if not x.marker or x.marker.evaluate(python))
        return {canonicalize_name(x.name) for x in wanted}

    locked = select(x for x in write_lock.LOCK.read_text().splitlines() if not x.startswith("#"))
    for name in locked - {"torch"}:
        assert select(importlib.metadata.requires(name) or ()) <= locked, name


@pytest.mark.parametrize(
    ("name", "file", "label"),
    [
        ("grpcio", "probe_pb2_grpc.py", "GRPC_GENERATED_VERSION"),
        ("protobuf", "probe_pb2.py", "Protobuf Python Version"),
    ],
)
def test_the_lowest_allowed_version_can_import_the_generated_code(name, file, label):
    needed = re.search(rf"{label}\W+([\d.]+)", (ROOT / "decoupled_diloco/v1" / file).read_text())[1]
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    [wanted] = (x for x in map(Requirement, project["dependencies"]) if x.name == name)
    assert f">={needed}" in map(str, wanted.specifier)

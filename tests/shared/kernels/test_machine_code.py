"""The cache of machine code is found, refilled or done without, and suits every processor."""

import itertools
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from decoupled_diloco.kernels import Coded, Sum, Term, backend, machine_code
from decoupled_diloco.kernels.machine_code import Loops, usable_targets
from tests.support.kernels import FLAVORS, FORMATS, awkward, blank, canonical, contents, randn


@pytest.fixture
def package(tmp_path, monkeypatch) -> Path:
    """A copy of the sources without a cache. The user's cache is empty too."""
    ignore = shutil.ignore_patterns("__pycache__")
    folder = shutil.copytree(machine_code._HERE, tmp_path / "kernels", ignore=ignore)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "user"))
    monkeypatch.setattr(machine_code, "_HERE", folder)
    return folder


@pytest.fixture
def compiled(monkeypatch) -> list[str]:
    """The targets that were compiled, by a compiler that takes no time."""
    targets = []

    def compile_for(target: str) -> bytes:
        targets.append(target)
        return target.encode()

    monkeypatch.setattr(machine_code, "_compile", compile_for)
    return targets


def test_a_filled_cache_serves_every_target(package, compiled):
    machine_code.fill_cache()
    targets = list(machine_code._TARGETS)
    assert [machine_code._code_for(x).decode() for x in targets] == compiled == targets
    assert len(list(package.glob("__pycache__/*"))) == len(targets)


def test_those_that_start_together_compile_once(package, compiled, monkeypatch):
    all_have_missed = threading.Barrier(4, timeout=30)
    take_turn = machine_code._turn_to_compile
    monkeypatch.setattr(
        machine_code, "_turn_to_compile", lambda: (all_have_missed.wait(), take_turn())[1]
    )
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(machine_code._code_for, ["target"] * 4)) == [b"target"] * 4
    assert compiled == ["target"]


def test_a_process_that_is_stuck_while_compiling_holds_up_no_other(package, compiled, monkeypatch):
    monkeypatch.setattr(machine_code, "_LONGEST_WAIT_S", 0.01)
    with machine_code._turn_to_compile():
        assert machine_code._code_for("target") == b"target"


@pytest.mark.parametrize("length", [0, 10, 32, -1])
def test_a_damaged_cache_is_replaced(package, compiled, length):
    machine_code._code_for("target")
    (path,) = package.glob("__pycache__/*")
    path.write_bytes(path.read_bytes()[:length])
    assert [machine_code._code_for("target") for _ in range(2)] == [b"target"] * 2
    assert len(compiled) == 2


@pytest.mark.parametrize("source", ["formats.py", "lanes.py", "loops.py"])
def test_changed_loops_are_compiled_again(package, compiled, source):
    machine_code._code_for("target")
    (package / source).write_text("")
    machine_code._code_for("target")
    assert len(compiled) == 2


@pytest.mark.parametrize(
    ("blocked", "num_compiled"),
    [(["kernels/__pycache__"], 1), (["kernels/__pycache__", "user"], 2)],
)
def test_a_read_only_package_uses_the_users_cache_or_none(
    package, compiled, caplog, blocked, num_compiled
):
    for name in blocked:  # Permissions would not stop root, but a file in a folder's place does.
        (package.parent / name).touch()
    assert [machine_code._code_for("target") for _ in range(2)] == [b"target"] * 2
    assert len(compiled) == num_compiled
    assert ("set XDG_CACHE_HOME" in caplog.text) == ("user" in blocked)


@pytest.mark.skipif(len(machine_code._TARGETS) == 1, reason="only x86-64 has several targets")
@pytest.mark.parametrize(("missing", "target"), [("avx512vl", "x86-64-v3"), ("fma", "x86-64")])
def test_a_processor_gets_no_instructions_that_it_lacks(monkeypatch, missing, target):
    features = dict.fromkeys(machine_code._AVX512, True) | {missing: False}
    monkeypatch.setattr(machine_code.llvm, "get_host_cpu_features", lambda: features)
    assert usable_targets()[0] == target


def results() -> list[object]:
    rng = np.random.default_rng(0)
    size = 2500
    found = []
    for layout, flavor in itertools.product(FORMATS, FLAVORS):
        values = awkward(rng, size, flavor)
        new = np.empty((3, size), np.float32)
        gradient = Coded(size, blank(layout, size))
        Sum(values, Term(randn(size), 0.3)).encode_to(gradient, new[0])
        found += contents(gradient.buffers), canonical(new[0]), canonical(Sum(gradient).squares())
        old = tuple(randn(3 * size).reshape(3, -1))
        update = blank(layout, size)
        digests = backend.outer_step(
            old, gradient.buffers, (0.7, 0.9, 0.9, True), tuple(new), update
        )
        backend.carry_over([(values, *old[:2])])
        found += digests, contents(update), canonical(new), canonical(values)
    return found


@pytest.mark.release
@pytest.mark.parametrize("target", usable_targets())
def test_every_target_gives_the_same_bits(monkeypatch, target):
    expected = results()
    loops = Loops(target)
    monkeypatch.setattr(backend, "load", lambda: loops)
    assert results() == expected

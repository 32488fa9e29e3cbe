"""Large arrays reuse the memory of dead ones, and never that of a live one."""

import mmap
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch

from decoupled_diloco import memory

MIB = 1 << 20
STATM = Path("/proc/self/statm")


@pytest.fixture(autouse=True)
def pool(monkeypatch):
    monkeypatch.setattr(memory, "_POOL", memory.Pool())


@pytest.fixture
def mapped(monkeypatch):
    """The mappings that have been made and not yet returned to the system."""
    mappings, new_mapping = weakref.WeakSet(), memory._new_mapping

    def recorded(num_bytes):
        mappings.add(mapping := new_mapping(num_bytes))
        return mapping

    monkeypatch.setattr(memory, "_new_mapping", recorded)
    return mappings


@pytest.mark.parametrize("length", [0, 1, MIB // 4 - 1, MIB // 4, MIB + 1])
@pytest.mark.parametrize("dtype", [np.uint8, np.float32])
def test_an_array_is_like_that_of_numpy(length, dtype):
    array = memory.empty(length, dtype)
    assert (array.shape, array.dtype) == ((length,), dtype)
    assert array.flags.carray


@pytest.mark.parametrize("num_bytes", [2 * MIB, 2 * MIB - 100])
def test_the_memory_of_a_dead_array_is_reused(num_bytes):
    memory.empty(MIB // 2, np.float32).view(np.uint8).fill(7)
    assert (memory.empty(num_bytes, np.uint8) == 7).all()  # new pages would hold zeros


@pytest.mark.parametrize("num_bytes", [MIB, 3 * MIB + 1, 8 * MIB])
def test_a_request_of_another_size_gets_all_of_its_bytes(num_bytes):
    memory.empty(2 * MIB, np.uint8)
    array = memory.empty(num_bytes, np.uint8)
    array.fill(1)
    assert array.sum() == num_bytes


@pytest.mark.parametrize(
    "view_of",
    [
        lambda x: x[5:][:100],
        lambda x: x.view(np.uint8).reshape(-1, 4).T,
        lambda x: x.data.toreadonly()[8:],
        lambda x: np.frombuffer(x.data, dtype=np.uint8)[1:],
        lambda x: torch.from_numpy(x)[3:],
    ],
    ids=["slice", "transpose", "memoryview", "frombuffer", "tensor"],
)
def test_memory_is_reused_only_after_its_last_view_is_gone(view_of):
    array = memory.empty(MIB, np.float32)
    address, view = array.ctypes.data, view_of(array)
    del array
    other = memory.empty(MIB, np.float32)
    assert other.ctypes.data != address
    del view
    assert memory.empty(MIB, np.float32).ctypes.data == address


def test_idle_memory_is_bounded_by_a_share_of_the_memory_in_use(mapped):
    arrays = [
        memory.empty(16 * MIB, np.uint8) for _ in range(60)
    ]  # untouched, so they cost nothing
    del arrays[36:]
    assert len(mapped) == 36 + 36 // 6
    arrays.clear()
    assert sum(map(len, mapped)) == 64 * MIB


@pytest.mark.parametrize(("in_flight", "kept"), [(9, 9), (20, 36 // 3)])
def test_memory_that_every_round_needs_is_kept_up_to_a_larger_share(mapped, in_flight, kept):
    state = [memory.empty(16 * MIB, np.uint8) for _ in range(36)]
    for _ in range(2):
        arrays = [memory.empty(16 * MIB, np.uint8) for _ in range(in_flight)]
        arrays.clear()
    assert len(mapped) == len(state) + kept


def test_threads_never_share_an_array(mapped):
    def work(number: int) -> bool:
        is_intact = True
        for turn in range(100):
            array = memory.empty(MIB + 50_000 * (turn % 3), np.uint8)
            array[::512] = number
            memory.empty(MIB, np.uint8)[::512] = 0
            is_intact &= bool((array[::512] == number).all())
        return is_intact

    with ThreadPoolExecutor(4) as threads:
        assert all(threads.map(work, range(1, 5)))
    assert len(mapped) <= 4 * 3


@pytest.mark.skipif(not STATM.exists(), reason="needs /proc")
def test_zeros_take_no_memory_although_freed_memory_is_at_hand():
    def resident_bytes():
        return int(STATM.read_text().split()[1]) * mmap.PAGESIZE

    memory.empty(16 * MIB, np.uint8).fill(1)
    before = resident_bytes()
    arrays = [memory.zeros(4 * MIB, np.float32) for _ in range(8)]
    assert resident_bytes() - before < 8 * MIB
    assert not any(array.any() for array in arrays)

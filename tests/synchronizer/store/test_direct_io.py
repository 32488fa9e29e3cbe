"""Large files bypass the page cache where the file system allows it, and read back the same."""

import errno
import fcntl
import os
from dataclasses import replace

import numpy as np
import pytest

from decoupled_diloco import memory
from decoupled_diloco.storage.fragment_files import checksum_of, read_entry
from synchronizer_server.store import volume
from synchronizer_server.store.files import write_atomic
from tests.support.synchronizer.store_scenario import entries_of, following, seed

MIB = 1 << 20
DATA = np.random.default_rng(0).bytes(9 * MIB)


@pytest.mark.parametrize(
    "sizes", [[MIB], [MIB + 1], [4 * MIB], [13, 0, 4 * MIB - 13, 4095], [7, 9 * MIB - 7]]
)
def test_a_file_holds_exactly_its_parts(disk_path, sizes):
    ends = np.cumsum(sizes)
    parts = [DATA[end - size : end] for size, end in zip(sizes, ends, strict=True)]
    write_atomic(disk_path / "file", *parts, sync=True)
    assert (disk_path / "file").read_bytes() == DATA[: ends[-1]]


def test_a_file_system_without_direct_io_gets_ordinary_writes(disk_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(fcntl, "fcntl", refuse)
    write_atomic(disk_path / "file", DATA[:-1], sync=True)
    assert (disk_path / "file").read_bytes() == DATA[:-1]


def test_short_writes_at_odd_offsets_are_completed(disk_path, monkeypatch):
    real = os.write
    monkeypatch.setattr(os, "write", lambda descriptor, data: real(descriptor, data[: MIB + 3]))
    write_atomic(disk_path / "file", DATA, sync=True)
    assert (disk_path / "file").read_bytes() == DATA


@pytest.mark.parametrize("size", [MIB, 5 * MIB + 1])
def test_gradient_of_a_large_log_entry_is_written_without_a_copy(size, disk_path, monkeypatch):
    gradient = memory.empty(size, np.uint8)
    gradient[:] = np.frombuffer(DATA[:size], np.uint8)
    [small] = entries_of(following(seed()[0])[0]).values()
    step = replace(small.step, gradient=gradient.data)
    entry = replace(small, step=step, checksum=checksum_of([step.gradient]))
    is_shared, write = [], os.write

    def spied(descriptor, data):
        is_shared.append(np.shares_memory(data, gradient))
        return write(descriptor, data)

    monkeypatch.setattr(volume, "_bypass_cache", lambda _: True)
    monkeypatch.setattr(os, "write", spied)
    write_atomic(disk_path / "file", entry.header(), step.gradient, sync=True)
    assert any(is_shared)
    with (disk_path / "file").open("rb") as file:
        read = read_entry(file)
    assert (read.result, read.step.gradient) == (entry.result, DATA[:size])

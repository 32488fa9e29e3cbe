"""Large files bypass the page cache where the file system allows it, and read back the same."""

import errno
import fcntl
import os

import numpy as np
import pytest

from synchronizer_server.store.files import write_atomic

MIB = 1 << 20
DATA = np.random.default_rng(0).bytes(9 * MIB)


@pytest.mark.parametrize(
    "sizes", [[MIB], [MIB + 1], [4 * MIB], [13, 0, 4 * MIB - 13, 4095], [7, 9 * MIB - 7]]
)
def test_a_file_holds_exactly_its_parts(tmp_path, sizes):
    ends = np.cumsum(sizes)
    parts = [DATA[end - size : end] for size, end in zip(sizes, ends, strict=True)]
    write_atomic(tmp_path / "file", *parts, sync=True)
    assert (tmp_path / "file").read_bytes() == DATA[: ends[-1]]


def test_a_file_system_without_direct_io_gets_ordinary_writes(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(fcntl, "fcntl", refuse)
    write_atomic(tmp_path / "file", DATA[:-1], sync=True)
    assert (tmp_path / "file").read_bytes() == DATA[:-1]


def test_short_writes_at_odd_offsets_are_completed(tmp_path, monkeypatch):
    real = os.write
    monkeypatch.setattr(os, "write", lambda descriptor, data: real(descriptor, data[: MIB + 3]))
    write_atomic(tmp_path / "file", DATA, sync=True)
    assert (tmp_path / "file").read_bytes() == DATA

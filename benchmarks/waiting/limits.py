"""A wait, and the times below which the machine or a bare library cannot do the same work."""

import os
import socket
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.harness.process import Process

_BLOCK_BYTES: Final = 4 << 20


class Wait(NamedTuple):
    """One measured wait beside its limit, both in seconds."""

    row: str
    size: str
    seconds: float
    limit_s: float
    limit: str

    @property
    def ratio(self) -> float:
        """The wait over its limit."""
        return self.seconds / self.limit_s


def time_of(job: Callable[[], object]) -> float:
    """Returns the wall time of a call."""
    began = time.perf_counter()
    job()
    return time.perf_counter() - began


def time_command(*command: object) -> float:
    """Returns the wall time of a program, which must succeed."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        return time_of(lambda: Process(stack, command, Path(folder, "command")).finish())


def time_python(code: str, *arguments: object) -> float:
    """Returns the wall time of a Python program, with its start and its imports."""
    return time_command(sys.executable, "-c", code, *arguments)


def bytes_in(folder: Path) -> int:
    """Returns the size of the files under a folder."""
    return sum(x.stat().st_size for x in folder.rglob("*") if x.is_file())


def time_write(num_bytes: int) -> float:
    """Returns the time to write so many bytes to the disk of ``TMPDIR``, and to flush them."""
    block = memoryview(os.urandom(_BLOCK_BYTES))

    def write() -> None:
        for start in range(0, num_bytes, _BLOCK_BYTES):
            file.write(block[: num_bytes - start])
        file.flush()
        os.fsync(file.fileno())

    with tempfile.TemporaryFile() as file:
        return time_of(write)


def time_read(folder: Path) -> float:
    """Returns the time to read the files under a folder into memory."""
    return time_of(lambda: [len(x.read_bytes()) for x in folder.rglob("*") if x.is_file()])


def time_transfer(num_bytes: int) -> float:
    """Returns the time to send so many bytes over plain TCP on loopback, into new memory."""

    def receive() -> None:
        rest = memoryview(bytearray(num_bytes))
        with server.accept()[0] as connection:
            while rest:
                rest = rest[connection.recv_into(rest) :]

    def transfer() -> None:
        with ThreadPoolExecutor(1) as pool, socket.create_connection(address) as connection:
            receiving = pool.submit(receive)
            connection.sendall(payload)
            receiving.result()

    payload = b"\x01" * num_bytes
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
        return time_of(transfer)

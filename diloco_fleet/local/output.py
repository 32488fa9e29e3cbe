"""Keeps a lost terminal, a full disk or a stalled pipe from stopping the supervisor."""

import io
import os
import sys
from collections.abc import Buffer, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from functools import partial
from typing import Final

from decoupled_diloco.spool import Spool, write_all

_MAX_PENDING_WRITES: Final = 1000
_CLOSE_WAIT_S: Final = 5.0


class _LossyWriter(io.RawIOBase):
    """Writes to a descriptor on a thread of its own, and drops what cannot be written."""

    name = "<output>"

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._spool = Spool("the console", _MAX_PENDING_WRITES)

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def writable(self) -> bool:
        return True

    def write(self, data: Buffer) -> int:
        self._spool.submit(partial(write_all, self._descriptor, bytes(data)))
        return memoryview(data).nbytes

    def close(self) -> None:
        if not self.closed:
            self._spool.close(timeout_s=_CLOSE_WAIT_S)
        super().close()


@contextmanager
def lossy_output() -> Iterator[None]:
    """Makes writes to stdout and stderr neither fail nor block. They resume when they can."""
    with ExitStack() as stack:
        for stream, redirect in ((sys.stdout, redirect_stdout), (sys.stderr, redirect_stderr)):
            try:
                writer = _LossyWriter(stream.fileno())
            except AttributeError, ValueError:  # The stream is closed, or is not a file.
                continue
            text = io.TextIOWrapper(writer, stream.encoding, "replace", line_buffering=True)
            stack.enter_context(redirect(stack.enter_context(text)))
        yield

"""Handles stop signals. A training loop finishes its step, and start-up exits at once."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from decoupled_diloco.errors import EXIT_TERMINATED


class StopRequest(threading.Event):
    """An event that is set when the process is asked to stop.

    Until `defer_exit` is called, the process is still starting or waiting for the synchronizer. It
    has no work to finish, so a stop request exits immediately.
    """

    _is_exit_deferred = False

    def defer_exit(self) -> None:
        """Declares that the caller polls this event from now on."""
        self._is_exit_deferred = True

    @contextmanager
    def held_back(self) -> Iterator[None]:
        """Delays an exit until the block ends, for work that an exception must not interrupt."""
        self._is_exit_deferred = True
        try:
            yield
        finally:
            self._is_exit_deferred = False
        if self.is_set():
            self.ask()

    def ask(self) -> None:
        """Requests a stop.

        Raises:
            SystemExit: with the exit code of a drained process, unless `defer_exit` was called.
        """
        self.set()
        if not self._is_exit_deferred:
            raise SystemExit(EXIT_TERMINATED)


def stop_on_signals() -> StopRequest:
    """Returns a stop request that SIGTERM and SIGINT trigger."""
    stop = StopRequest()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.ask())
    return stop

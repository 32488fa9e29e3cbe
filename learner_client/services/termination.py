"""Ends the training loop at a step boundary after SIGTERM, and then exits by that signal."""

import contextlib
import ctypes
import functools
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Final

from decoupled_diloco.errors import EXIT_TERMINATED
from decoupled_diloco.threads import Thread
from decoupled_diloco.values.endings import SCRIPT_ENDED
from learner_client.private_names import Warn, log_warning
from learner_client.services.loader_workers import Prepare, SignalCount, watch_starts

_LOG = logging.getLogger(__name__)

_MARK: Final = b"\0"
_MARK_S: Final = 1.0

_handlers: list[Termination] = []
_meetings: list[Callable[[], None]] = []
_hosted_scripts: list[threading.Event] = []
"""The end of a script that runs on a thread of another program; see `hosted`."""
_forking = threading.local()
_count = SignalCount()
_requested = threading.Lock()
"""Locked for good by the first request. Unlike an event, a signal handler can set it safely."""


class Termination:
    """One learner's, or one rank's, handling of SIGTERM.

    Attributes:
        drain: asks the loop to end. It is called on any thread, perhaps more than once.
        leave: leaves the run if the loop has not ended in time. It is called on another thread.
        timeout_s: seconds that the script gets to end. It is 0 until there is training to save.
        exits: whether `exit_unless_noticed` may raise.
        is_noticed: whether the script has seen the request, and so ends its loop by itself.
    """

    def __init__(self, drain: Callable[[], None] = lambda: None) -> None:
        self.drain = drain
        self.leave: Callable[[], None] = lambda: None
        self.timeout_s = 0.0
        self.exits = True
        self.is_noticed = False
        self._was_asked = False

    @contextlib.contextmanager
    def handling(self, warn: Warn = log_warning) -> Iterator[None]:
        """Handles SIGTERM until the block ends, unless the script handles or ignores it."""
        _watch_forks()
        watch_starts(_preparation_of_worker)
        _count.prepare_shield(warn)
        _handlers.append(self)
        # Python allows only the main thread to install a handler.
        if _is_main_thread():
            if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
                signal.signal(signal.SIGTERM, _on_sigterm)
            _listener.start()
        try:
            yield
        finally:
            if self in _handlers:
                _handlers.remove(self)
            # The handler stays after a request, because a rank often gets the signal twice: from
            # its scheduler, and again from torchrun.
            if not _handlers and not is_requested():
                _restore_default()

    def end_loop(self) -> None:
        """Asks the loop to end. Call it at every step boundary after a request.

        Raises:
            SystemExit: the loop took another step without looking at ``draining``.
        """
        self.drain()
        if self._was_asked and not self.is_noticed:
            raise SystemExit(EXIT_TERMINATED)
        self._was_asked = True

    def exit_unless_noticed(self) -> None:
        """Raises ``SystemExit`` after a request that the script has not seen."""
        if self.exits and is_requested() and not self.is_noticed:
            _LOG.warning(
                "the rest of the script is skipped after SIGTERM, so that it does not take the "
                "training as complete; if it saves a checkpoint, pass exit_on_sigterm=False"
            )
            raise SystemExit(EXIT_TERMINATED)


def is_requested() -> bool:
    """Whether this process is being terminated."""
    return _requested.locked()


def is_training() -> bool:
    """Whether a learner of this process has joined, and would save its state after a request."""
    return any(x.timeout_s for x in tuple(_handlers))


@contextlib.contextmanager
def hosted() -> Iterator[None]:
    """Declares that the block is the whole script, in a process that another program owns.

    SIGTERM then ends only the block. The process is killed if that outlasts the stop timeout.
    """
    has_ended = threading.Event()
    _hosted_scripts[:] = [has_ended]
    try:
        yield
    finally:
        has_ended.set()


def stop_signal() -> str:
    """Returns ``SIGTERM`` or ``SIGINT`` if one came during training, or else an empty string.

    A signal also counts if the script's own handler received it.
    """
    return _listener.stop_signal()


def reason_for_leaving(kind: type[BaseException] | None, error: BaseException | None) -> str:
    """Describes how a ``with`` block ended, given the arguments of ``__exit__``."""
    if kind is None or (isinstance(error, SystemExit) and not error.code):
        return SCRIPT_ENDED
    return f"the training loop raised {kind.__name__}"


def request() -> None:
    """Begins to terminate this process, as SIGTERM does. Further calls have no effect."""
    if _requested.acquire(blocking=False):
        # The interrupted thread may hold a lock that draining needs, so it must keep running.
        # Python waits for this thread before it exits, so the script cannot exit with 0.
        # It selects no device, because it must also end a process whose driver hangs.
        threading.Thread(
            target=_terminate, args=(tuple(_handlers),), name="diloco-sigterm", daemon=False
        ).start()


def end_together(meet: Callable[[], None]) -> None:
    """Delays the exit after SIGTERM until ``meet`` returns, or the stop timeout is over.

    Once one rank exits, a launcher that got no signal itself kills the other ranks after 30 s.
    """
    _meetings[:] = [meet]


def _on_sigterm(_number: int, _frame: FrameType | None) -> None:
    # The script may have installed its own handler since, which chains to this one.
    if signal.getsignal(signal.SIGTERM) is _on_sigterm:
        _count.add(not _listener.has_descriptor)
        request()


def _terminate(handlers: tuple[Termination, ...]) -> None:
    is_spared = False
    try:
        if timeout_s := max((x.timeout_s for x in handlers), default=0.0):
            for handler in handlers:
                handler.drain()
            is_spared = _wait_for_script(timeout_s) and bool(_hosted_scripts)
        for handler in tuple(_handlers):
            handler.leave()
    finally:
        if not is_spared:
            _end_process()


def _end_process() -> None:
    # signal.signal would refuse to run outside the main thread.
    ctypes.CDLL(None).signal(int(signal.SIGTERM), None)
    signal.raise_signal(signal.SIGTERM)
    # The kernel ignores the default action for process 1 of a container.
    os._exit(EXIT_TERMINATED)


def _wait_for_script(timeout_s: float) -> bool:
    """Returns whether the script has ended in time."""
    has_ended = _hosted_scripts[0].wait(timeout_s) if _hosted_scripts else _join_threads(timeout_s)
    if not has_ended:
        _LOG.warning(
            "the script has not ended %g s after SIGTERM and is terminated; if it needs longer to "
            "save its state, raise DILOCO_STOP_TIMEOUT_S and the launcher's grace period",
            timeout_s,
        )
    return has_ended


def _join_threads(timeout_s: float) -> bool:
    """Waits for the main thread, then for other threads and ranks, which may still be saving."""
    deadline = time.monotonic() + timeout_s
    threading.main_thread().join(timeout_s)
    if threading.main_thread().is_alive():
        return False
    for thread in threading.enumerate():
        if not thread.daemon and thread is not threading.current_thread():
            thread.join(max(deadline - time.monotonic(), 0.0))
    with contextlib.suppress(OSError, ValueError):
        sys.stdout.flush()
    for meet in _meetings:
        thread = threading.Thread(target=meet, name="diloco-last-meeting", daemon=True)
        thread.start()
        thread.join(max(deadline - time.monotonic(), 0.0))
    return True


class _Listener:
    """Notices SIGTERM while the main thread is stuck in native code, where no handler runs."""

    def __init__(self) -> None:
        self._writer: int | None = None
        self._stop_signal = ""
        self._has_read_mark = threading.Event()
        self.has_descriptor = False

    def start(self) -> None:
        self.stop()
        self._stop_signal = ""
        _count.set_listening(is_listening=True)
        reader, self._writer = os.pipe()
        os.set_blocking(self._writer, False)
        Thread(target=self._read, args=(reader,), name="diloco-signals", daemon=True).start()
        if (other := signal.set_wakeup_fd(self._writer)) != -1:
            signal.set_wakeup_fd(other)  # An event loop needs it.
        self.has_descriptor = other == -1

    def stop(self) -> None:
        if self._writer is not None:
            _count.set_listening(is_listening=False)
            if (other := signal.set_wakeup_fd(-1)) != self._writer:
                signal.set_wakeup_fd(other)
            os.close(self._writer)
            self._writer = None

    def stop_signal(self) -> str:
        if (writer := self._writer) is None:
            return ""
        # The mark follows all earlier signals through the pipe.
        self._has_read_mark.clear()
        with contextlib.suppress(OSError):
            os.write(writer, _MARK)
            self._has_read_mark.wait(_MARK_S)
        return self._stop_signal

    def _read(self, reader: int) -> None:
        while numbers := os.read(reader, 64):
            if signal.SIGINT in numbers:
                self._stop_signal = "SIGINT"
            if signal.SIGTERM in numbers:
                self._stop_signal = "SIGTERM"
                _count.add(numbers.count(signal.SIGTERM))
                _on_sigterm(signal.SIGTERM, None)
            if _MARK in numbers:
                self._has_read_mark.set()
        os.close(reader)


_listener = _Listener()


def _restore_default() -> None:
    if _is_main_thread():
        _listener.stop()
        if signal.getsignal(signal.SIGTERM) is _on_sigterm:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _block_signal() -> None:
    """Holds back SIGTERM during a fork, while the child still shares the listener's pipe."""
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})


def _unblock_signal() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _forget_in_child() -> None:
    """Stops a forked worker from leaving the run on its parent's behalf."""
    _handlers.clear()
    _count.hand_to_child()
    _restore_default()
    _unblock_signal()


def _preparation_of_worker() -> Prepare | None:
    shield = _count.shield_for_spawned()
    return None if shield is None else functools.partial(_prepare_worker, shield)


def _prepare_worker(shield: Prepare) -> None:
    _watch_forks()  # The worker's own forks must lose the shield.
    shield()


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


@functools.cache
def _watch_forks() -> None:
    """Registers the fork handlers once, because Python cannot remove them."""
    os.register_at_fork(
        before=_block_signal, after_in_parent=_unblock_signal, after_in_child=_forget_in_child
    )

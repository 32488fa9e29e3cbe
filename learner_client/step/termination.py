"""Leaves the fleet on SIGTERM, then lets the signal end the process as it would have."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType

_callbacks: list[Callable[[], None]] = []
_leaving: threading.Thread | None = None


def register(leave: Callable[[], None]) -> None:
    """Calls ``leave`` in another thread on SIGTERM, unless the script handles or ignores it."""
    _callbacks.append(leave)
    # Python allows only the main thread to install a handler.
    if _is_main_thread() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _on_sigterm)


def unregister(leave: Callable[[], None]) -> None:
    """Undoes `register`. Never returns once SIGTERM has arrived, so the script cannot exit 0."""
    if _leaving is not None:
        _leaving.join()
    if leave in _callbacks:
        _callbacks.remove(leave)
    if not _callbacks:
        _restore_default()


def _on_sigterm(_number: int, _frame: FrameType | None) -> None:
    global _leaving  # noqa: PLW0603 - a process is terminated once
    if signal.getsignal(signal.SIGTERM) is not _on_sigterm:
        return  # The script has installed its own handler since, and that one chains to ours.
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # A second signal ends the process at once.
    # The interrupted thread may hold a lock that leaving needs, so it must keep running.
    _leaving = threading.Thread(target=_leave_and_terminate, name="diloco-sigterm", daemon=False)
    _leaving.start()


def _leave_and_terminate() -> None:
    try:
        for leave in _callbacks:
            leave()
    finally:
        signal.raise_signal(signal.SIGTERM)
        # The kernel ignores the default action for process 1 of a container.
        os._exit(128 + signal.SIGTERM)


def _restore_default() -> None:
    if _is_main_thread() and signal.getsignal(signal.SIGTERM) is _on_sigterm:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _forget_in_child() -> None:
    """Stops a forked worker from leaving the run on its parent's behalf."""
    _callbacks.clear()
    _restore_default()


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


os.register_at_fork(after_in_child=_forget_in_child)

"""Passes the launcher's stop signals on to its command, which gets each of them once."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from typing import Final

from decoupled_diloco.processes import adopt_orphans

_POLL_S: Final = 0.1
_SI_KERNEL: Final = 0x80
"""On Linux, the ``si_code`` of a signal that a terminal has sent."""


class StopSignals:
    """From now on, SIGTERM and SIGINT set ``stopped`` and go to ``process``. Main thread only."""

    def __init__(self, process: subprocess.Popen[bytes], stopped: threading.Event) -> None:
        self._process = process
        self._stopped = stopped
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda number, _frame: self._stop(number))
        signal.signal(signal.SIGALRM, lambda *_: None)

    def pause(self) -> None:
        """Sleeps briefly, and meanwhile tells a terminal's Ctrl-C from any other SIGINT.

        A terminal interrupts our whole process group. A second interrupt from us would cut short
        a script that is saving its state. A handler cannot see the sender, but a wait can.
        """
        if sys.platform != "linux":
            time.sleep(_POLL_S)
            return
        # Python's sigtimedwait returns garbage if the process is frozen beyond the timeout.
        signal.setitimer(signal.ITIMER_REAL, _POLL_S, _POLL_S)
        received = signal.sigwaitinfo({signal.SIGINT, signal.SIGALRM})
        signal.setitimer(signal.ITIMER_REAL, 0)
        if received.si_signo == signal.SIGINT:
            has_it = received.si_code == _SI_KERNEL and self._is_in_our_group()
            self._stop(signal.SIGINT, forwards=not has_it)

    def _is_in_our_group(self) -> bool:
        return self._process.poll() is None and os.getpgid(self._process.pid) == os.getpgrp()

    def _stop(self, number: int, *, forwards: bool = True) -> None:
        self._stopped.set()
        if sys.platform == "linux":
            adopt_orphans()
        if forwards:
            self._process.send_signal(number)

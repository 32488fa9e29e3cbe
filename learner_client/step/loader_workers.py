"""Keeps a ``DataLoader``'s forked workers alive when SIGTERM reaches all processes of a job.

torchrun and Slurm signal the workers too. PyTorch raises an error in the training thread as soon as
one dies, which would cost the last step, the last checkpoint and the script's own save.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import traceback
from typing import Final

_LOADER: Final = "_MultiProcessingDataLoaderIter.__init__"
_POLL_S: Final = 0.5


def shield_if_worker() -> bool:
    """Makes a loader's worker obey only its parent's SIGTERM. Call it in a child after a fork.

    Returns:
        Whether it did. SIGTERM must then stay blocked, or PyTorch's handler would receive it.
    """
    callers = (frame.f_code.co_qualname for frame, _ in traceback.walk_stack(sys._getframe()))
    if not hasattr(signal, "sigwaitinfo") or _LOADER not in callers:
        return False
    threading.Thread(
        target=_end_with, args=(os.getppid(),), name="diloco-sigterm", daemon=True
    ).start()
    return True


def _end_with(parent: int) -> None:
    """After a SIGTERM, exits once the parent has sent one or has ended."""
    received: signal.struct_siginfo | None = signal.sigwaitinfo({signal.SIGTERM})
    while os.getppid() == parent and (received is None or received.si_pid != parent):
        received = signal.sigtimedwait({signal.SIGTERM}, _POLL_S)
    os._exit(0)

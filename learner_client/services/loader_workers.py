"""Keeps a ``DataLoader``'s workers alive when SIGTERM reaches all processes of a job.

torchrun and Slurm signal the workers too. PyTorch raises an error in the training thread as soon as
one dies, which would cost the last step, the last checkpoint and the script's own save. A worker
therefore survives a SIGTERM if its parent's learner got one too. It uses a handler for that,
because the programs that it starts would inherit a blocked or ignored signal.
"""

import contextlib
import ctypes
import functools
import importlib
import mmap
import multiprocessing
import multiprocessing.sharedctypes
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from multiprocessing import forkserver
from multiprocessing.context import ForkServerProcess, SpawnProcess
from multiprocessing.process import BaseProcess
from typing import Any, Final

from learner_client.private_names import Warn, private_name

_PARENT_S: Final = 1.0
"""A signal for the whole job reaches the parent within this time."""
_POLL_S: Final = 0.01
_MODULE: Final = "torch.utils.data._utils.signal_handling"
_SETTER: Final = "_set_worker_signal_handlers"
"""The workers of PyTorch and torchdata call this function first."""

type _Memory = "mmap.mmap | ctypes.Array[ctypes.c_ubyte]"
"""Two shared bytes: whether a learner is counting signals, and their number."""

Prepare = Callable[[], None]

_LOOPS: Final = ("torch.utils.data._utils.worker", "torchdata.stateful_dataloader.worker")
"""The modules of the functions that workers run."""
_LAUNCH: Final = "_Popen"
"""Every start passes through this method, whether its context is chosen or the default."""

_starting = threading.local()


class SignalCount:
    """The SIGTERMs that a process's learner has received, in memory that its workers can read."""

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, 2)
        self._for_spawned: ctypes.Array[ctypes.c_ubyte] | None = None
        self._set_handlers: Callable[[], None] | None = None

    def prepare_shield(self, warn: Warn) -> None:
        """Finds the function that `hand_to_child` wraps."""
        self._set_handlers = self._set_handlers or private_name(
            f"{_MODULE}:{_SETTER}",
            without="a SIGTERM that also reaches a loader's workers may cost the last checkpoint",
            warn=warn,
        )

    def set_listening(self, *, is_listening: bool) -> None:
        """Tells the workers whether a learner is counting signals."""
        self._memory[0] = is_listening
        self._update_copy()

    def add(self, number: int) -> None:
        """Counts signals."""
        self._memory[1] = min(self._memory[1] + number, 255)
        self._update_copy()

    def shield_for_spawned(self) -> Callable[[], None] | None:
        """Returns the function that a spawned worker calls first; None unless a learner listens."""
        if self._set_handlers is None or not self._memory[0]:
            return None
        if self._for_spawned is None:
            # Unlike the anonymous memory of forks, this needs a file, as the loader's queues do.
            self._for_spawned = multiprocessing.sharedctypes.RawArray(ctypes.c_ubyte, 2)
            self._update_copy()
        return functools.partial(_shield_spawned, self._for_spawned, self._memory[1])

    def _update_copy(self) -> None:
        # Another thread may count meanwhile, and a signal handler cannot take a lock.
        while (copy := self._for_spawned) is not None and bytes(copy) != self._memory[:]:
            copy[:] = list(self._memory[:])

    def hand_to_child(self) -> None:
        """In a new fork: prepares the shield in case it is a worker, and starts its own count."""
        if signal.getsignal(signal.SIGTERM) is _let_pass:  # A worker has forked it.
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        parents = self._memory
        self._memory = mmap.mmap(-1, 2)
        self._for_spawned = None
        if self._set_handlers is not None:  # The parent keeps the original.
            shield = functools.partial(_shield, self._set_handlers, parents, parents[1])
            setattr(sys.modules[_MODULE], _SETTER, shield)


def _shield_spawned(parents: _Memory, num_before: int) -> None:
    module = importlib.import_module(_MODULE)
    _shield(getattr(module, _SETTER), parents, num_before)
    setattr(module, _SETTER, lambda: None)


def _shield(set_handlers: Callable[[], None], parents: _Memory, num_before: int) -> None:
    set_handlers()
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    # A thread decides, so that a worker that hangs in native code can still be terminated.
    signal.set_wakeup_fd(writer)
    signal.signal(signal.SIGTERM, _let_pass)
    signal.siginterrupt(signal.SIGTERM, False)
    threading.Thread(
        target=_obey, args=(reader, parents, num_before), name="diloco-sigterm", daemon=True
    ).start()


def _let_pass(*_: object) -> None:
    pass


def _obey(reader: int, parents: _Memory, num_received: int) -> None:
    """Exits at the first SIGTERM that the parent does not get too."""
    while True:
        if os.read(reader, 1)[0] != signal.SIGTERM:
            continue
        num_received += 1
        deadline = time.monotonic() + _PARENT_S
        while parents[0] and parents[1] < num_received and time.monotonic() < deadline:
            time.sleep(_POLL_S)
        if not parents[0] or parents[1] < num_received:
            os._exit(0)


# Prepares the loader workers that ``spawn`` or ``forkserver`` starts, which run no fork handler.
#
# Such a worker imports for seconds before any of our code runs in it, so it starts with SIGTERM
# blocked. Workers end when their fork server does, so they get a separate fork server that keeps
# the signal blocked. The script's other processes, and their fork server, are left unchanged.


@functools.cache
def watch_starts(preparation: Callable[[], Prepare | None]) -> None:
    """Calls ``preparation`` before each later worker starts.

    ``preparation`` returns a function that is sent to the worker, and runs there before SIGTERM is
    unblocked. If it returns None, the worker starts as usual.
    """
    connect = forkserver.connect_to_new_process

    def launch(plain: Callable[[BaseProcess], object], process: Any) -> object:  # noqa: ANN401
        module = getattr(getattr(process, "_target", None), "__module__", None)
        if module not in _LOOPS or (prepare := preparation()) is None:
            return plain(process)
        process._target = functools.partial(_run, prepare, process._target)
        with _starting_worker():
            return plain(process)

    def connect_to_new_process(fds: Sequence[int]) -> tuple[int, int]:
        if getattr(_starting, "is_worker", False):
            return _server_of(os.getpid()).connect_to_new_process(fds)
        return connect(fds)

    for kind in (SpawnProcess, ForkServerProcess):
        if plain := private_name(
            f"{kind.__module__}:{kind.__name__}.{_LAUNCH}",
            without="a SIGTERM that also reaches spawned workers may cost the last checkpoint",
        ):
            setattr(kind, _LAUNCH, staticmethod(functools.partial(launch, plain)))
    forkserver.connect_to_new_process = connect_to_new_process


@contextlib.contextmanager
def _starting_worker() -> Iterator[None]:
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    _starting.is_worker = True
    try:
        yield
    finally:
        _starting.is_worker = False
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


@functools.cache
def _server_of(_pid: int) -> forkserver.ForkServer:
    """Returns the fork server for a process's workers. A fork cannot use its parent's server."""
    server = forkserver.ForkServer()
    modules = private_name(
        "multiprocessing.forkserver:_forkserver._preload_modules",
        without="a loader's workers ignore set_forkserver_preload",
    )
    if modules is not None:
        server.set_forkserver_preload(modules)
    return server


def _run(prepare: Prepare, loop: Callable[..., None], /, *args: object, **kwargs: object) -> None:
    prepare()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
    threading.Thread(target=_end_with_parent, name="diloco-parent", daemon=True).start()
    loop(*args, **kwargs)


def _end_with_parent() -> None:
    """Exits with the parent. Otherwise the worker and its fork server would wait for each other."""
    parent = multiprocessing.parent_process()
    assert parent is not None, "this is a worker"
    parent.join()
    os._exit(0)

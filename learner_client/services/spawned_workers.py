"""Prepares the loader workers that ``spawn`` or ``forkserver`` starts, which run no fork handler.

Such a worker imports for seconds before any of our code runs in it, so it starts with SIGTERM
blocked. Workers end when their fork server does, so they get a separate fork server that keeps the
signal blocked. The script's other processes, and their fork server, are left unchanged.
"""

from __future__ import annotations

import contextlib
import functools
import multiprocessing
import os
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from multiprocessing import forkserver
from multiprocessing.context import ForkServerProcess, SpawnProcess
from multiprocessing.process import BaseProcess
from typing import Any, Final

from learner_client.private_names import private_name

Prepare = Callable[[], None]

_LOOPS: Final = ("torch.utils.data._utils.worker", "torchdata.stateful_dataloader.worker")
"""The modules of the functions that workers run."""
_LAUNCH: Final = "_Popen"
"""Every start passes through this method, whether its context is chosen or the default."""

_starting = threading.local()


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

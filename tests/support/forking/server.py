"""Imports torch once, and forks a process for each request of its parent.

A server for this checkout also imports the project, as far as its requests need it. Forks for
releases have another server, and import the project from their own ``PYTHONPATH``.
"""

import atexit
import ctypes
import fcntl
import gc
import importlib
import json
import os
import signal
import socket
import sys
import time
from typing import NoReturn

from tests.support.forking import interpreter
from tests.support.forking.client import MAX_REQUEST_BYTES, ForkClient, Request
from tests.support.forking.programs import COMMANDS, LAUNCHERS, WRAPPERS, parse, runs_this_tree

_PRELOADED = ("numpy.random", "torch", "torch._dynamo")  # an optimizer imports the last one
_FOR_SCRIPTS = ("learner_client.learner", "learner_client.island.island")
_FOR_COMMANDS = (
    *("learner_client.train.loop", "learner_client.train.evaluator", "synchronizer_server.server"),
    *("diloco_fleet.commands.run", "matplotlib.figure"),
)
_PR_SET_PDEATHSIG = 1
_MAX_FILES = 253  # Linux's limit for one message


def main() -> NoReturn:
    # Signals to the process group are meant for the programs. A server ends with its connection.
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    gc.set_threshold(10_000)  # as in conftest.py
    _preload(_PRELOADED)
    connection = socket.socket(fileno=int(sys.argv[1]))
    connection.send(b"!")
    _serve(connection)


def _preload(modules: tuple[str, ...]) -> None:
    gc.disable()
    for name in modules:
        importlib.import_module(name)
    gc.freeze()  # Otherwise each fork's collections would copy the modules' pages.
    gc.enable()


def _serve(connection: socket.socket) -> NoReturn:
    while True:
        message, files, _, _ = socket.recv_fds(connection, MAX_REQUEST_BYTES, _MAX_FILES)
        if not message:
            os._exit(0)
        request = Request(**json.loads(message))
        if runs_this_tree(request.environment):
            _preload(_FOR_SCRIPTS)
            sys.modules["decoupled_diloco.kernels"].load()
            if parse(request.command).name in COMMANDS + WRAPPERS:
                _preload(_FOR_COMMANDS)
                sys.modules["decoupled_diloco.kernels.linalg"].load()
        if _fork_orphan():
            connection.close()
            _become(request, files)
        for file in files:
            os.close(file)


def _fork_orphan() -> bool:
    """Returns True in a new process, once the client has adopted it, and False in the server."""
    if intermediate := os.fork():
        os.waitpid(intermediate, 0)
        return False
    intermediate = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == intermediate:
        time.sleep(0.001)
    return True


def _become(request: Request, files: list[int]) -> NoReturn:
    """Turns this fork into the requested process."""
    if request.new_session:
        os.setsid()
    if request.dies_with_parent:
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    first_free = max(request.descriptors) + 1
    answer, *files = (_move(file, first_free) for file in files)
    server = None
    if parse(request.command).name in LAUNCHERS:
        server = _move(_fork_server([answer, *files]), first_free)
    for file, number in zip(files, request.descriptors, strict=True):
        os.dup2(file, number)
        os.close(file)
    os.chdir(request.directory)
    os.environ.clear()
    os.environ.update(request.environment)
    if server is not None:
        client = ForkClient(socket.socket(fileno=server))
        client.set_enabled(True)
        atexit.register(client.close)
    interpreter.prepare(request.command)
    os.write(answer, b"%d\n" % os.getpid())
    os.close(answer)
    signal.pthread_sigmask(signal.SIG_SETMASK, request.blocked_signals)
    interpreter.run(request.command)


def _fork_server(unneeded_files: list[int]) -> int:
    """Gives a launcher its own server, since a process can adopt only its own descendants."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if os.fork() == 0:
        for file in (ours.detach(), *unneeded_files):
            os.close(file)
        _serve(theirs)
    theirs.close()
    return ours.detach()


def _move(file: int, lowest: int) -> int:
    moved = fcntl.fcntl(file, fcntl.F_DUPFD_CLOEXEC, lowest)
    os.close(file)
    return moved


if __name__ == "__main__":
    main()

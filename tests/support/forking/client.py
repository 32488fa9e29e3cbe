"""Lets ``subprocess`` fork programs from a server that has already imported torch.

Importing torch costs a learner more CPU time than the training in most tests. A forked program is
a real child of the process that called ``Popen``: the server forks twice, and the caller adopts the
orphan as a Linux subreaper. Signals, exit codes, sessions and pipes therefore need no emulation.

All forks of one server share its hash seed and its ``/proc/PID/environ``.
"""

import contextlib
import ctypes
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass

from benchmarks.harness.process import DIE_WITH_PARENT
from tests.support.forking.programs import APPLIED_AFTER_FORK, ROOT, is_forkable, server_key

MAX_REQUEST_BYTES = 100_000

_PR_SET_CHILD_SUBREAPER = 36
_PR_GET_CHILD_SUBREAPER = 37
_real_fork_exec = subprocess._fork_exec


@dataclass(frozen=True)
class Request:
    """A process to fork. A pipe for its pid and its open files accompany the message.

    Attributes:
        descriptors: the number that each of the files gets in the new process.
    """

    command: list[str]
    environment: dict[str, str]
    directory: str
    descriptors: list[int]
    blocked_signals: list[int]
    new_session: bool
    dies_with_parent: bool


class ForkClient:
    """Replaces the function with which ``subprocess`` starts processes.

    Args:
        server: connection to a child that serves this process's environment. Without it, a server
            is started on demand for each `server_key`.
    """

    def __init__(self, server: socket.socket | None = None) -> None:
        self._servers = {server_key(os.environ): server} if server else {}
        self._starts_servers = server is None
        self._started: list[subprocess.Popen[bytes]] = []
        self._owner = _caller()
        self._lock = threading.Lock()

    def set_enabled(self, enabled: bool) -> None:
        """Turns forking on or off for the processes that are started from now on."""
        subprocess._fork_exec = self._fork_exec if enabled else _real_fork_exec

    def start_server(self) -> None:
        """Starts this environment's server early, so that commands without torch use it too."""
        with self._lock:
            self._server_for(os.environ)

    def close(self) -> None:
        """Ends the servers. Forked programs keep running."""
        self.set_enabled(False)
        for server in self._servers.values():
            server.close()
        for process in self._started:
            process.kill()
            process.wait()

    def _fork_exec(self, *arguments) -> int:
        """Takes the arguments of ``_posixsubprocess.fork_exec``, and returns the child's pid."""
        command, _, close_fds, kept, directory, variables = arguments[:6]
        stdin, _, _, stdout, _, stderr, _, error_pipe, _, new_session = arguments[6:16]
        # These are the process group, gid, groups, uid, umask and preexec_fn.
        has_rare_options = any(option not in (None, -1) for option in arguments[16:22])
        if has_rare_options or not close_fds or _caller() != self._owner:
            return _real_fork_exec(*arguments)
        files = {n: n if file == -1 else file for n, file in enumerate((stdin, stdout, stderr))}
        files |= {file: file for file in kept if file > 2 and file != error_pipe}
        pairs = (os.fsdecode(entry).split("=", 1) for entry in variables or ())
        words = [os.fsdecode(word) for word in command]
        dies_with_parent = tuple(words[: len(DIE_WITH_PARENT)]) == DIE_WITH_PARENT
        request = Request(
            command=words[len(DIE_WITH_PARENT) :] if dies_with_parent else words,
            environment=dict(os.environ if variables is None else pairs),
            directory=os.path.realpath(os.fsdecode(directory or "/proc/self/cwd")),
            descriptors=list(files),
            blocked_signals=list(signal.pthread_sigmask(signal.SIG_BLOCK, ())),
            new_session=bool(new_session),
            dies_with_parent=dies_with_parent,
        )
        return self._fork(request, list(files.values())) or _real_fork_exec(*arguments)

    def _fork(self, request: Request, files: list[int]) -> int | None:
        """Returns the pid of the forked program, or None if it has to be started as usual."""
        message = json.dumps(asdict(request)).encode()
        if len(message) > MAX_REQUEST_BYTES:
            return None
        has_server = server_key(request.environment) in self._servers
        if not is_forkable(
            request.command, request.environment, request.directory, has_server=has_server
        ):
            return None
        with self._lock:
            server = self._server_for(request.environment)
            if server is None:
                return None
            reading, writing = os.pipe()
            with open(reading, "rb") as answer, _adopting_orphans():
                # A test that kills a whole process group also kills the server in it.
                with open(writing, "wb"), contextlib.suppress(ConnectionError):
                    socket.send_fds(server, [message], [writing, *files])
                pid = answer.readline()
        return int(pid) if pid else None

    def _server_for(self, environment: Mapping[str, str]) -> socket.socket | None:
        key = server_key(environment)
        if key not in self._servers and self._starts_servers:
            ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
            # The last argument reserves the memory into which each fork writes its command line.
            room = " " * MAX_REQUEST_BYTES
            with theirs:
                process = subprocess.Popen(
                    [sys.executable, "-m", f"{__package__}.server", str(theirs.fileno()), room],
                    cwd=ROOT,
                    env={k: v for k, v in environment.items() if k not in APPLIED_AFTER_FORK},
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    pass_fds=[theirs.fileno()],
                )
            self._started.append(process)
            self._servers[key] = ours
            assert ours.recv(1), f"the fork server exited with {process.wait()}"
        return self._servers.get(key)


def _caller() -> tuple[int, str]:
    """The process and network namespace of this thread. A server is of no use to any other."""
    return os.getpid(), os.readlink("/proc/thread-self/ns/net")


@contextlib.contextmanager
def _adopting_orphans() -> Iterator[None]:
    prctl, before = ctypes.CDLL(None).prctl, ctypes.c_int()
    prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(before), 0, 0, 0)
    assert prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0, "run the tests with --fresh-processes"
    try:
        yield
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, before.value, 0, 0, 0)

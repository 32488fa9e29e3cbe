"""The launchers of an island agree on its outcome. Sockets stand in for their ranks."""

import contextlib
import ctypes
import math
import signal
import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import (
    EXIT_INCOMPATIBLE,
    EXIT_OK,
    EXIT_RETRY,
    EXIT_TERMINATED,
    EXIT_TOLD_TO_LEAVE,
    EXIT_USAGE,
)
from learner_client.config.environment import FROM_ROOT, HELLO, LAUNCHER_VARIABLE, TO_ROOT
from learner_client.launcher import machines
from learner_client.launcher.attempt import AttemptProgress
from learner_client.launcher.machines import Machines
from learner_client.launcher.output import failure_in
from learner_client.launcher.verdict import judge

RAISED = 1
"""Python's exit code after an uncaught exception."""
KILLED = 128 + signal.SIGKILL
SO_ATTACH_FILTER = 26
DROP_EVERY_PACKET = struct.pack("HBBI", 0x06, 0, 0, 0)


class Machine:
    """A launcher with one rank."""

    def __init__(self, stack):
        self.stopped = threading.Event()
        self.launcher = Machines(self.stopped)
        self._open = stack.enter_context(contextlib.ExitStack())
        self._open.callback(self.launcher.close)
        name, _, token = self.launcher.variables[LAUNCHER_VARIABLE].partition(":")
        self.token = token.encode()
        self._stack, self._name = stack, name
        self.start_rank()

    def start_rank(self):
        self.rank = self._stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        self.rank.connect(f"\0{self._name}")
        self.rank.send(self.token + HELLO)

    def take(self, connection, kind):
        socket.send_fds(self.rank, [self.token + kind], [connection.fileno()])
        self.launcher.poll(0)

    def end(self, code):
        """Does what the container does once its command has ended."""
        with self._open:
            self.rank.close()
            if code not in {EXIT_OK, EXIT_TOLD_TO_LEAVE} and not self.stopped.is_set():
                self.launcher.report_failure()
            return self.launcher.agree(code)

    def kill(self):
        self._open.close()

    def has_seen_failure(self):
        self.launcher.poll(0.01)
        return self.launcher.failed_at < math.inf


@pytest.fixture
def island():
    """Returns a function that links three machines. ``prepare`` gets the last one's connection."""
    with contextlib.ExitStack() as stack:

        def island(prepare=lambda _: None, kept=()):
            root, *others = (*kept, *(Machine(stack) for _ in range(3 - len(kept))))
            with socket.create_server(("127.0.0.1", 0)) as server:
                for other in others:
                    with (
                        socket.create_connection(server.getsockname()) as far,
                        server.accept()[0] as near,
                    ):
                        root.take(near, FROM_ROOT)
                        other.take(far, TO_ROOT)
                        if other is others[-1]:
                            prepare(far)
            return root, *others

        yield island


def end(members, codes):
    with ThreadPoolExecutor() as pool:
        try:
            return list(pool.map(Machine.end, members, codes, timeout=30))
        finally:
            for member in members:
                member.stopped.set()


@pytest.mark.parametrize(
    ("own", "agreed"),
    [
        ([EXIT_OK] * 3, [EXIT_OK] * 3),
        ([RAISED, EXIT_OK, EXIT_OK], [RAISED, EXIT_RETRY, EXIT_RETRY]),
        ([EXIT_OK, EXIT_OK, RAISED], [EXIT_RETRY, EXIT_RETRY, RAISED]),
        ([EXIT_USAGE, EXIT_RETRY, EXIT_OK], [EXIT_USAGE, EXIT_RETRY, EXIT_RETRY]),
        ([EXIT_OK, KILLED, EXIT_INCOMPATIBLE], [EXIT_RETRY, KILLED, EXIT_INCOMPATIBLE]),
        ([EXIT_TERMINATED] * 3, [EXIT_TERMINATED] * 3),
        ([EXIT_TOLD_TO_LEAVE, EXIT_OK, RAISED], [EXIT_TOLD_TO_LEAVE] * 3),
        ([EXIT_OK, EXIT_TOLD_TO_LEAVE, EXIT_OK], [EXIT_OK, EXIT_TOLD_TO_LEAVE, EXIT_OK]),
        ([RAISED, EXIT_TOLD_TO_LEAVE, EXIT_OK], [RAISED, EXIT_RETRY, EXIT_RETRY]),
    ],
)
def test_all_machines_succeed_or_none_does(island, own, agreed):
    assert end(island(), own) == agreed


@pytest.mark.parametrize(
    ("own", "agreed"),
    [
        ([EXIT_OK] * 3, [EXIT_OK] * 3),
        ([EXIT_OK, EXIT_OK, RAISED], [EXIT_RETRY, EXIT_RETRY, EXIT_USAGE]),
        ([EXIT_RETRY, 255, EXIT_RETRY], [EXIT_RETRY, EXIT_USAGE, EXIT_RETRY]),
        ([EXIT_OK, KILLED, EXIT_TERMINATED], [EXIT_RETRY, KILLED, EXIT_TERMINATED]),
    ],
)
def test_after_the_runs_end_only_an_interrupted_machine_is_restarted(island, own, agreed):
    members = island()
    members[0].launcher.report_end_of_run()
    assert end(members, own) == agreed


@pytest.mark.parametrize("is_noticed", [True, False])
def test_ranks_that_torchrun_restarts_in_place_are_not_ended_for_the_old_loss(island, is_noticed):
    *kept, lost = island()
    if is_noticed:
        lost.kill()
        wait_for(lambda: all(x.has_seen_failure() for x in kept), "all have noticed")
    for member in kept:
        member.rank.close()
        member.start_rank()
    members = island(kept=kept)
    lost.kill()
    assert not any(x.has_seen_failure() for x in members)
    assert end(members, [EXIT_OK] * 3) == [EXIT_OK] * 3


@pytest.mark.parametrize("lost", range(3))
def test_every_machine_learns_that_one_was_killed(island, lost):
    members = list(island())
    assert not any(x.has_seen_failure() for x in members)
    members.pop(lost).kill()
    wait_for(lambda: all(x.has_seen_failure() for x in members), "all have noticed")
    assert end(members, [EXIT_OK, EXIT_OK]) == [EXIT_RETRY, EXIT_RETRY]


def test_a_machine_that_falls_silent_is_lost_and_a_quiet_one_is_not(island, monkeypatch):
    def cut_off(connection):
        code = ctypes.create_string_buffer(DROP_EVERY_PACKET)
        program = struct.pack("HP", 1, ctypes.addressof(code))
        connection.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)

    monkeypatch.setattr(machines, "_SILENCE_S", 1)
    quiet, cut = island(), island(cut_off)
    wait_for(lambda: all(x.has_seen_failure() for x in cut), "both sides have noticed")
    assert end(quiet, [EXIT_OK] * 3) == [EXIT_OK] * 3


def test_losing_a_machine_whose_ranks_have_exited_interrupts_no_other(island):
    root, other, lost = island()
    lost.rank.close()
    lost.launcher.poll(0)
    lost.kill()
    assert not root.has_seen_failure()
    assert not other.has_seen_failure()
    agreed = end([root, other], [EXIT_OK, EXIT_OK])
    assert agreed == [EXIT_RETRY, EXIT_RETRY], "its replacement must not stay alone"


def test_ranks_that_a_stop_has_ended_are_missed(island):
    root, _, stopped = island()
    stopped.stopped.set()
    assert stopped.end(EXIT_TERMINATED) == EXIT_TERMINATED
    wait_for(root.has_seen_failure, "rank 0 may be waiting for them")


def test_a_machine_that_is_stopped_while_it_waits_does_not_succeed(island):
    root, other, stopped = island()
    stopped.stopped.set()
    assert stopped.end(EXIT_OK) == EXIT_TERMINATED
    assert not root.has_seen_failure()
    assert end([root, other], [EXIT_OK, EXIT_OK]) == [EXIT_RETRY, EXIT_RETRY]


@pytest.mark.parametrize("code", [EXIT_OK, RAISED, EXIT_TOLD_TO_LEAVE, EXIT_TERMINATED])
def test_a_machine_alone_keeps_its_code_and_ignores_a_caller_without_the_token(code):
    with contextlib.ExitStack() as stack:
        machine = Machine(stack)
        machine.token = b"0" * len(machine.token)
        with socket.socket() as connection:
            machine.take(connection, TO_ROOT)
        assert machine.end(code) == code


@pytest.mark.parametrize(
    ("before", "expected"), [("", EXIT_RETRY), ("[rank1]: KeyError: 'x'\n", RAISED)]
)
def test_a_command_that_had_to_be_ended_counts_only_if_a_rank_had_raised(before, expected):
    output = f"{before}SignalException: Process 7 got signal: 15"
    failure = failure_in(output, has_remote_ranks=False, was_ended=True)
    assert judge(RAISED, failure, AttemptProgress(), is_stopped=False).exit_code == expected

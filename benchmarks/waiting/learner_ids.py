"""A round and ``diloco status``, after many learner ids have come and gone."""

import statistics
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import grpc

from benchmarks.harness.process import DILOCO
from benchmarks.harness.synchronizer import Synchronizer
from benchmarks.speed.stand_in import StandIn
from benchmarks.waiting import limits
from benchmarks.waiting.limits import Wait
from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc, synchronizer_pb2_grpc
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client import Learner

ROWS: Final = ("round", "status")
NUM_FRAGMENTS: Final = 12
NUM_WINDOWS: Final = 7
WINDOW_ROUNDS: Final = 4 * NUM_FRAGMENTS
_JOINS_PER_STEP: Final = 50
"""A learner that takes no step for long would count as hung."""

_CALL_HUB: Final = """
import grpc, sys
grpc.channel_ready_future(grpc.insecure_channel(sys.argv[1])).result()
"""


class Hub:
    """A synchronizer process with one learner of a tiny model, in this process."""

    def __init__(self, stack: ExitStack) -> None:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        flags = ("--recipe=auto", "--data-mode=leases", f"--journal={folder / 'journal'}")
        sizes = (f"--num-fragments={NUM_FRAGMENTS}", f"--sync-interval={NUM_FRAGMENTS}")
        self.server = Synchronizer(stack, folder, 1, *flags, *sizes)
        self._model = StandIn(0.02, 2 * NUM_FRAGMENTS)
        self._learner = Learner(self._model, address=self.server.address, learner_id="stays")
        stack.enter_context(self._learner)

    def pass_through(self, num_ids: int) -> None:
        """Lets learners with new ids join and leave."""
        with grpc.insecure_channel(self.server.address) as channel:
            request = admin_pb2.GetRunRequest(protocol_version=PROTOCOL_VERSION)
            run = admin_pb2_grpc.AdminServiceStub(channel).GetRun(request)
            hub = synchronizer_pb2_grpc.SynchronizerServiceStub(channel)
            for number in range(num_ids):
                if number % _JOINS_PER_STEP == 0:
                    self._step()
                name = f"pod-{number:08x}"
                joined = hub.Join(
                    pb.JoinRequest(
                        protocol_version=PROTOCOL_VERSION,
                        learner_id=name,
                        request_id=name,
                        tensors=run.tensors,
                    )
                )
                hub.Leave(pb.LeaveRequest(learner_id=name, incarnation=joined.incarnation))

    def time_round(self) -> float:
        """Returns the leader's CPU time for each of the next rounds, with its share of reports."""

        def step() -> bool:
            self._step()
            return self._count_rounds() >= first + WINDOW_ROUNDS

        first = self._count_rounds()
        began_s = self.server.cpu_s()
        self.server.wait_until(step, "rounds")
        return (self.server.cpu_s() - began_s) / (self._count_rounds() - first)

    def _step(self) -> None:
        self._model.train_a_step()
        self._learner.step(num_tokens=64)

    def _count_rounds(self) -> int:
        return self._learner.status.global_step


def measure(num_ids: int) -> Iterator[Wait]:
    """Yields both waits. A hub without departed learners takes turns with the measured one."""
    size = f"{num_ids:,} learner ids"
    with ExitStack() as stack:
        used = Hub(stack)
        used.pass_through(num_ids)
        fresh = Hub(stack)
        windows = [(used.time_round(), fresh.time_round()) for _ in range(1 + NUM_WINDOWS)]
        seconds, limit_s = map(statistics.median, zip(*windows[1:], strict=True))
        yield Wait("round", size, seconds, limit_s, "the leader's CPU time with one id")
        address = used.server.address
        seconds = limits.time_command(*DILOCO, "status", address)
        limit_s = limits.time_python(_CALL_HUB, address)
        yield Wait("status", size, seconds, limit_s, "a connection by grpc")

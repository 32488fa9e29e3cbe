"""A worker that is a `Learner`. It also runs on the source of the released commit."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing

from benchmarks.peers.job import LIMIT_S, PORT, Job
from benchmarks.peers.worker import seconds_of
from benchmarks.speed.stand_in import StandIn
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.v1.synchronizer_pb2 import ReportRequest, ReportResponse
from learner_client import Learner
from learner_client.transport.grpc import GrpcTransport

_PATIENCE_S = 0.2
"""The round of a declined pull may need more than one further step, which training would supply."""


class Member:
    """A worker that stays joined until its process exits."""

    def __init__(self, job: Job, model: StandIn) -> None:
        self._stepper = Stepper()
        self._learner = Learner(
            model,
            address=f"{job.hub}:{PORT}",
            learner_id=f"worker-{job.rank}",
            _connect=self._stepper.connect,
        ).__enter__()

    def synchronise(self) -> float:
        """Merges each fragment exactly once; returns the seconds of standstill."""
        return self._stepper.merge_every_fragment(self._learner)


class Stepper:
    """Takes inner steps as fast as the synchronizer uses them.

    An inner step serves one round, so the next is taken when the last has been pulled. As in
    training, no step waits for a push or an update.
    """

    def __init__(self) -> None:
        self._pulls = threading.Semaphore(0)
        self._newest_pulled = 0
        self._learner: Learner | None = None
        self._num_declined = 0
        self._owed: set[int] = set()
        """The rounds whose latest pull was declined. Later rounds may be pulled before them."""

    def connect(self, address: str) -> GrpcTransport:
        """Opens the default transport, with its pulls counted. Pass this to the `Learner`."""
        return _CountingTransport(address, self.on_pull)

    def on_pull(self, global_step: int) -> None:
        """Records a pull that the learner has answered or declined."""
        declined = self._learner.status.declined if self._learner else {}
        if (num_declined := sum(declined.values())) > self._num_declined:
            self._owed.add(global_step)
            print(f"declined by round {global_step}: {declined}", file=sys.stderr)
        else:
            self._owed.discard(global_step)
        self._num_declined = num_declined
        self._newest_pulled = max(self._newest_pulled, global_step)
        self._pulls.release()

    def wait_for_pull(self, timeout_s: float) -> bool:
        """Waits for the next pull that no step has followed; returns False after the timeout."""
        return self._pulls.acquire(timeout=timeout_s)

    def merge_every_fragment(self, learner: Learner) -> float:
        """Merges each fragment exactly once; returns the seconds of standstill.

        Raises:
            TimeoutError: a pull or an update did not come.
        """
        fragments = learner.settings.num_fragments
        last = learner.global_step + fragments
        still_s = 0.0
        self._learner = learner
        # A round whose pull was declined pulls again, and that takes another step.
        while self._newest_pulled < last or self._owed:
            still_s += self._step_until_pulled(learner, _PATIENCE_S if self._owed else LIMIT_S)
        # Only the writing of the last updates is standstill, not the wait for them.
        before_s = time.thread_time()
        if not learner.wait_synced(LIMIT_S, global_step=last):
            raise TimeoutError(f"global step {last} was not published: {learner.status}")
        return still_s + time.thread_time() - before_s

    def _step_until_pulled(self, learner: Learner, patience_s: float) -> float:
        """Steps again after each ``patience_s`` without a pull; returns the seconds in `step`."""
        still_s = 0.0
        for _ in range(round(LIMIT_S / patience_s)):
            still_s += seconds_of(lambda: learner.step(num_tokens=1))
            if self.wait_for_pull(patience_s):
                return still_s
        raise TimeoutError(f"a step was not pulled: {learner.status}")


class _CountingTransport(GrpcTransport):
    def __init__(self, address: str, on_pull: Callable[[int], None]) -> None:
        super().__init__(address, Security(insecure=True))
        self._on_pull = on_pull

    async def report(
        self, requests: AsyncIterator[ReportRequest]
    ) -> AsyncGenerator[ReportResponse]:
        async with aclosing(super().report(requests)) as responses:
            async for response in responses:
                yield response
                if response.HasField("pull"):  # the learner has taken its copy by now
                    self._on_pull(response.pull.global_step)

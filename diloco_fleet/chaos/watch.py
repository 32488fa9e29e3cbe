"""Polls the admin services of a fleet's synchronizers.

Each synchronizer has its own thread, so a frozen one does not delay polling the others.
"""

import threading
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from typing import Final

import grpc

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.threads import run_beside
from decoupled_diloco.v1 import types_pb2
from diloco_fleet.admin.status import Seen, StatusClient, find_leader
from diloco_fleet.chaos.record import STALE_S
from diloco_fleet.chaos.sample import LearnerSeen, Sample

LOOK_S: Final = 0.25
"""Time between two polls."""


class Watch:
    """Polls synchronizers, given by name, in the background. Use as a context manager."""

    def __init__(self, addresses: Mapping[str, str], security: Security = PLAINTEXT) -> None:
        self._addresses = addresses
        self._security = security
        self._answers: dict[str, tuple[float, Seen]] = {}
        self._stack = ExitStack()

    def __enter__(self) -> Watch:
        for name, address in self._addresses.items():
            client = StatusClient(address, self._security)
            self._stack.enter_context(run_beside(partial(self._look, name, client), name))
            self._stack.callback(client.close)  # It ends a call in flight before the join.
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def answers(self) -> dict[str, Seen]:
        """Returns each synchronizer's latest answer, omitting stale ones."""
        now = time.monotonic()
        latest = self._answers.copy()
        return {name: seen for name, (at_s, seen) in latest.items() if now - at_s <= STALE_S}

    def ask[T](self, question: Callable[[types_pb2.RunSettings], T]) -> T | None:
        """Asks about the settings of the run. Returns None if no synchronizer answers."""
        client = StatusClient(",".join(self._addresses.values()), self._security)
        with closing(client), suppress(DilocoError):
            return question(client.run().settings)
        return None

    def _look(self, name: str, client: StatusClient, stop: threading.Event) -> None:
        while not stop.wait(LOOK_S):
            # A closed channel raises ValueError or cancels the call when the watch ends.
            with suppress(DilocoError, ValueError, grpc.FutureCancelledError):
                [seen] = client.look()
                self._answers[name] = (time.monotonic(), seen)


def with_answers(sample: Sample, answers: Mapping[str, Seen]) -> Sample:
    """Adds the synchronizers' answers, by name, to an injector's sample of its processes."""
    leading = find_leader(list(answers.values()))
    if leading is None or leading.status is None:
        return sample
    status = leading.status
    statuses = [seen.status for seen in answers.values() if seen.status is not None]
    return replace(
        sample,
        leader=next(name for name, seen in answers.items() if seen is leading),
        term=leading.term,
        global_step=status.global_step,
        in_sync=any(replica.in_sync for replica in status.replication.replicas),
        lease_held=status.replication.lease_held,
        num_shards=sum(shard.connected for x in statuses for shard in x.shards),
        num_relays=sum(
            x.state in ("serving", "spare") for site in status.sites for x in site.relays
        ),
        learners={
            learner.learner_id: LearnerSeen(
                state=learner.state,
                incarnation=(learner.incarnation.term, learner.incarnation.number),
                accepted=learner.accepted,
                silent_s=learner.heard_seconds_ago,
            )
            for learner in status.learners
        },
    )

"""The calls that the simulated hub and a recovery make on a learner."""

from __future__ import annotations

from collections import deque
from typing import Protocol

from decoupled_diloco.errors import Reason
from decoupled_diloco.values.versions import Incarnation, Version
from learner_client.core.learner_core import LearnerCore, PullRequest
from synchronizer_server.core.effects import SendSchedule
from synchronizer_server.core.events import PushKey
from synchronizer_server.core.records import ContributionRecord


class RecoveryEndpoint(Protocol):
    """Receives the leader's decisions about one learner's recovery."""

    def begin(self, donor_id: str) -> None:
        """Starts the transfer from a donor."""

    def break_off(self) -> None:
        """Cancels the transfer."""

    def fail(self, reason: Reason) -> None:
        """Ends the current attempt."""


class LearnerEndpoint(Protocol):
    """Receives the leader's messages. `SimulatedLearner` documents the attributes."""

    learner_id: str
    index: int
    incarnation: Incarnation
    core: LearnerCore
    schedules: deque[tuple[float, SendSchedule]]

    @property
    def recovery(self) -> RecoveryEndpoint:
        """The learner's recoveries."""

    def connect(self) -> None:
        """Joins the current leader."""

    def disconnect(self) -> None:
        """Loses the connection to the leader."""

    def reopen(self) -> None:
        """Reconnects after the leader closed the stream."""

    def train(self, donor: LearnerEndpoint | None) -> None:
        """Starts stepping after a recovery."""

    def announce(self, schedule: SendSchedule) -> None:
        """Receives a schedule."""

    def pull(self, pull: PullRequest) -> None:
        """Receives a request for a fragment."""

    def accept(self, key: PushKey) -> None:
        """Learns that a push was accepted."""

    def drop(self, key: PushKey) -> None:
        """Learns that a push was not accepted."""

    def credit(self, global_step: int, contribution: ContributionRecord, /) -> None:
        """Records a contribution to a published round."""

    def update(self, fragment: int, version: Version) -> None:
        """Receives a published fragment."""

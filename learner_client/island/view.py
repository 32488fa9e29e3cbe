"""What a loop wants to know of its island: the same on all ranks, as of their last call.

A ``Learner`` hears of the end of its run at any moment. Ranks that looked at different moments
would leave the loop at different steps, and the last would hang in its next collective.
"""

from __future__ import annotations

from dataclasses import fields
from typing import Any

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.versions import Incarnation, Version
from learner_client.core.connection import State
from learner_client.learner_view import LearnerView
from learner_client.overhead import Overhead, OverheadMeter
from learner_client.passes import Batching
from learner_client.status import LearnerStatus


def standing_of(learner: LearnerView) -> dict[str, Any]:
    """What the speaker tells the other ranks after every call, as JSON values."""
    status = learner.status
    told = {field.name: getattr(status, field.name) for field in fields(status)}
    told["versions"] = [(p, *_row(version)) for p, version in status.versions.items()]
    return {
        "status": told,
        "finished": learner.finished,
        "shard": learner.shard,
        "incarnation": learner.incarnation,
        "version": _row(learner.global_version),
    }


class IslandView(Batching):
    """Where an ``Island`` stands in its run. Nothing here is a collective.

    Attributes:
        rank: of this process; rank 0 speaks to the synchronizer.
        world_size: number of ranks.
    """

    def __init__(self, rank: int, world_size: int) -> None:
        self.rank = rank
        self.world_size = world_size
        self._standing: dict[str, Any] = {}
        self._meter = OverheadMeter()

    @property
    def rank_shard(self) -> tuple[int, int]:
        """(index, count): where shards are fixed, this rank trains on ``samples[index::count]``.

        Together the ranks have ``samples[shard::num_learners]``, however many they are: islands
        of different sizes never overlap.
        """
        num_learners = self.settings.num_learners
        return self.shard + num_learners * self.rank, num_learners * self.world_size

    @property
    def finished(self) -> bool:
        """True once the run is complete."""
        return bool(self._known["finished"])

    @property
    def draining(self) -> bool:
        """True once this island was asked to finish its step and leave."""
        return State(self._known["status"]["state"]) is State.DRAINING

    @property
    def global_step(self) -> int:
        """Global step of the newest update applied."""
        return int(self._known["status"]["global_step"])

    @property
    def global_version(self) -> Version:
        """Term, global step and digest of the newest update applied."""
        return _version(*self._known["version"])

    @property
    def local_step(self) -> int:
        """Inner steps over all lives of this learner id."""
        return int(self._known["status"]["local_step"])

    @property
    def shard(self) -> int:
        """Data shard of the whole island; see `rank_shard`."""
        return int(self._known["shard"])

    @property
    def settings(self) -> RunSettings:
        """Settings of the run, as served when the island was entered."""
        settings: RunSettings = self._known["settings"]
        return settings

    @property
    def incarnation(self) -> Incarnation:
        """This life of the island."""
        return Incarnation(*self._known["incarnation"])

    @property
    def status(self) -> LearnerStatus:
        """How the island stands."""
        told = self._known["status"]
        versions = {p: _version(*row) for p, *row in told["versions"]}
        return LearnerStatus(**told | {"state": State(told["state"]), "versions": versions})

    @property
    def overhead(self) -> Overhead:
        """This rank's time inside ``step``, with its waits for slower ranks."""
        return self._meter.read()

    @property
    def _known(self) -> dict[str, Any]:
        if not self._standing:
            raise UsageError(Reason.CONFIG_CONFLICT, "the island has not joined; enter it first")
        return self._standing


def _row(version: Version) -> tuple[int, int, str]:
    return version.term, version.global_step, version.digest.hex()


def _version(term: int, global_step: int, digest: str) -> Version:
    return Version(term, global_step, bytes.fromhex(digest))

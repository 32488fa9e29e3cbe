"""Totals of the current term, and conversion between the core's state and round records."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.values.versions import Incarnation, Version
from synchronizer_server.core.data.records import DataRecord, WentBack
from synchronizer_server.core.departures import table_of
from synchronizer_server.core.effects import Outcome, RoundSummary
from synchronizer_server.core.records import DrainRecord, RoundRecord
from synchronizer_server.core.state import CoreState, Restored
from synchronizer_server.membership.base import MembershipState


@dataclass(slots=True)
class Totals:
    """Counts rounds, pushes and bytes, and derives participation and measured H.

    Attributes:
        contributors: the published rounds by their number of contributors.
        num_live: sum of the learners live in them.
        answers: answers to pushes, by outcome and reason code (empty for the accepted).
        measured_h_sum: sum of measured H over the rounds that have one.
        measured_h_rounds: number of those rounds.
        bytes_up: bytes of outer gradients by learner id.
        bytes_down: bytes of updates by learner id.
        bytes_by_codec: all bytes, by leg (push, update, observer) and codec.
    """

    contributors: Counter[int] = field(default_factory=Counter)
    num_live: int = 0
    answers: Counter[tuple[Outcome, str]] = field(default_factory=Counter)
    measured_h_sum: float = 0.0
    measured_h_rounds: int = 0
    bytes_up: Counter[str] = field(default_factory=Counter)
    bytes_down: Counter[str] = field(default_factory=Counter)
    bytes_by_codec: Counter[tuple[str, str]] = field(default_factory=Counter)

    def record_update(self, learner_id: str | None, num_bytes: int, codec: str) -> None:
        """Counts an update that was sent; None stands for an observer."""
        self.bytes_by_codec["observer" if learner_id is None else "update", codec] += num_bytes
        if learner_id is not None:
            self.bytes_down[learner_id] += num_bytes

    def record_push(self, learner_id: str, num_bytes: int, codec: str) -> None:
        """Counts a push that was accepted."""
        self.answers[Outcome.ACCEPTED, ""] += 1
        self.bytes_by_codec["push", codec] += num_bytes
        self.bytes_up[learner_id] += num_bytes

    def record_rejection(self, outcome: Outcome, reason: str) -> None:
        """Counts a push that was dropped or refused."""
        self.answers[outcome, reason] += 1

    def record_round(self, summary: RoundSummary) -> None:
        """Counts a published round."""
        contributors = len(summary.contributions)
        # A contributor may have died before the live learners were counted.
        self.num_live += max(len(summary.live), contributors)
        self.contributors[contributors] += 1
        if summary.measured_h is not None:
            self.measured_h_sum += summary.measured_h
            self.measured_h_rounds += 1

    @property
    def num_contributions(self) -> int:
        """Contributors, summed over the rounds."""
        return sum(size * num_rounds for size, num_rounds in self.contributors.items())

    @property
    def participation(self) -> float:
        """Contributors divided by live learners."""
        return self.num_contributions / self.num_live if self.num_live else 0.0

    @property
    def measured_h(self) -> float:
        """Inner steps between two merges of one fragment, mean over rounds; 0 before any."""
        return self.measured_h_sum / self.measured_h_rounds if self.measured_h_rounds else 0.0

    def to_message(self, tokens_merged: int) -> admin_pb2.Totals:
        """Returns the totals as a protobuf message."""
        most = max(self.contributors, default=0)
        rejected: Counter[str] = Counter()
        for (outcome, reason), number in self.answers.items():
            if outcome is not Outcome.ACCEPTED:
                rejected[reason] += number
        return admin_pb2.Totals(
            rounds=self.contributors.total(),
            contributions=self.num_contributions,
            live=self.num_live,
            contributors_histogram=[self.contributors[i] for i in range(most + 1)],
            pushes_by_reason=rejected,
            tokens_merged=tokens_merged,
            bytes_up=self.bytes_up.total(),
            bytes_down=self.bytes_down.total(),
            participation=self.participation,
            measured_h=self.measured_h,
        )


def make_record(
    state: CoreState,
    *,
    global_step: int,
    versions: tuple[Version, ...],
    fingerprint: str,
    summary: RoundSummary | None = None,
    went_back: WentBack | None = None,
) -> RoundRecord:
    """Builds a round record from the core's current state.

    Args:
        state: the core's state.
        global_step: t of the round; 0 for the seed.
        versions: the version vector after it.
        fingerprint: fingerprint of the layout.
        summary: the round; None for the seed and for the start of a term.
        went_back: the last restore of a run with fixed shards, which has no leases to pass it on.
    """
    leases = state.data
    recent = table_of(state.roster.recent(), state.account, leases.lost if leases else {})
    return RoundRecord(
        run_id=state.settings.run_id,
        group=0,
        term=state.term,
        global_step=global_step,
        fragment=summary.fragment if summary else None,
        versions=versions,
        contributions=summary.contributions if summary else (),
        dropped=summary.dropped if summary else (),
        incarnations=recent.incarnations,
        shards=recent.shards,
        local_steps=recent.local_steps,
        quorum=state.quorum if state.quorum != state.settings.quorum else 0,
        num_tokens_merged=state.account.num_merged,
        tokens_merged_by_learner=recent.merged,
        layout_fingerprint=fingerprint,
        data=leases.record_with(recent.lost) if leases else DataRecord(went_back=went_back),
        extensions=state.extensions,
        tokens_processed_by_learner=recent.trained,
        accounts=recent.accounts,
        rolled_back=summary.rolled_back if summary else "",
        drains=recent.drains,
    ).with_departed(state.departed.table)


def restored_from(record: RoundRecord, roll: MembershipState | None, quorum: int) -> Restored:
    """Returns the state from which the core resumes.

    The membership has the incarnations, drains and quorum changes that came after the record, so it
    takes precedence. The record supplies anything that the membership lacks.

    Args:
        record: the newest complete record.
        roll: the membership's state; None if it did not answer.
        quorum: K from the settings, used unless an operator has set another.
    """
    roll = roll or MembershipState(members=(), quorum=None, seeded=False)
    members = {m.learner_id: m for m in roll.members}
    incarnations = dict(record.incarnations)
    for learner_id, member in members.items():
        if learner_id in incarnations:  # a learner without a shard joins as a new one
            incarnations[learner_id] = max(incarnations[learner_id], member.incarnation)
    went_back = record.data.went_back
    return Restored(
        global_step=record.global_step,
        versions=record.versions,
        incarnations=incarnations,
        shards=dict(record.shards),
        local_steps=dict(record.local_steps),
        tokens_merged=dict(record.tokens_merged_by_learner),
        quorum=roll.quorum or record.quorum or quorum,
        ages_s=None if not members else {x: m.age_s for x, m in members.items()},
        tokens_processed=dict(record.tokens_processed_by_learner),
        accounts=dict(record.accounts),
        data=replace(record.data, lost=dict(record.data.lost)),
        extensions=record.extensions,
        has_just_gone_back=went_back is not None and went_back.term == record.term,
        drains=_drains(record, incarnations, roll.drained),
    )


def _drains(
    record: RoundRecord, incarnations: Mapping[str, Incarnation], marks: Mapping[str, Incarnation]
) -> tuple[DrainRecord, ...]:
    """Returns the record's drains and the membership's later ones, unless the learner is back."""
    drains = {
        x.learner_id: x
        for x in record.drains
        if not x.has_left or incarnations.get(x.learner_id) == record.incarnations.get(x.learner_id)
    }
    restored_term = record.data.went_back.term if record.data.went_back else 0
    for name, mark in marks.items():
        is_current = name in incarnations and mark.number >= incarnations[name].number
        if is_current and mark.term >= restored_term:
            reason = drains[name].reason if name in drains else "an operator asked for it"
            drains[name] = DrainRecord(learner_id=name, reason=reason, has_left=True)
    return tuple(drains.values())

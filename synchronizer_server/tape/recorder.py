"""Converts the core's decisions into tape records, without files, clocks or tensors."""

import json
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final

from decoupled_diloco.rpc.wire import version_to
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.tape_pb2 import (
    TapeFrame,
    TapeNote,
    TapeRecord,
    TapeRound,
    TapeSeed,
    TapeTerm,
)
from decoupled_diloco.values.versions import Incarnation, Version
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.state import CoreState

_MAX_DETAIL: Final = 200


def settings_json(settings: RunSettings) -> str:
    """Returns the settings as the header of a term holds them."""
    return json.dumps(asdict(settings))


def term_record(state: CoreState) -> TapeRecord:
    """Returns the header record of a term. The core must not have handled an event yet."""
    term = TapeTerm(
        term=state.term,
        settings_json=settings_json(state.settings),
        versions=[version_to(x) for x in state.lineage.vector()],
        quorum=state.quorum,
        logs_gradients=True,
        warms_up_vocabulary=True,
    )
    return TapeRecord(at=state.now, term=term)


@dataclass(slots=True)
class _Details:
    """Details that only some rounds have, and that their summaries lack.

    Attributes:
        rebased: the learners whose pushes were rebased from an older version.
        sums: by learner, the number of the relay's sum in which its push came.
        target: the version that a rollback restores.
        codecs: see `Recorder.encoded`.
        frozen: see `Recorder.merging`.
        skips_flattening: see `Recorder.merging`.
    """

    rebased: set[str] = field(default_factory=set)
    sums: dict[str, int] = field(default_factory=dict)
    target: Version | None = None
    codecs: dict[str | None, str] = field(default_factory=dict)
    frozen: Sequence[int] = ()
    skips_flattening: bool = False


class Recorder:
    """Records one term.

    Args:
        state: state of its core; only read.
        admits: decides whether to record a note about a learner, given its id and size in bytes.

    Attributes:
        frame: the records since the last `take`.
        processes: the current process of each learner id; the caller keeps it up to date.
    """

    def __init__(
        self, state: CoreState, admits: Callable[[str, int], bool] = lambda *_: True
    ) -> None:
        self.frame = TapeFrame()
        self.processes: dict[str, int] = {}
        self._state = state
        self._admits = admits
        self._pushes: defaultdict[int, dict[str, tuple[int, ev.PushOpened]]] = defaultdict(dict)
        """By round and learner, the process that sent a push and its header, as claimed."""
        self._details: defaultdict[int, _Details] = defaultdict(_Details)
        self._recorded = state.committed
        self._takers: dict[type, Callable[[Any], None]] = {
            fx.PersistRound: self._round,
            fx.LearnerChanged: self._changed,
            fx.QuarantineChanged: self._quarantine,
            fx.GrantData: self._lease,
            fx.AskDonor: self._donor,
            fx.EndSnapshot: self._snapshot,
            fx.Completed: self._completed,
        }

    def observe(self, event: ev.Event, effects: Sequence[fx.Effect]) -> None:
        """Records an event that the core has just handled, with the effects it returned."""
        if type(event) is ev.SumStaged and any(type(x) is fx.AcceptPush for x in effects):
            sums = self._details[event.keys[0].global_step].sums
            number = max(sums.values(), default=0) + 1
            sums.update((key.learner_id, number) for key in event.keys)
        # This code runs with cold caches, where a call costs more than these frequent branches.
        for effect in effects:
            if type(effect) is fx.StagePush and type(event) is ev.PushOpened:
                learner = event.key.learner_id
                push = self.processes.get(learner, 0), event
                self._pushes[event.key.global_step][learner] = push
                if (details := self._details.get(event.key.global_step)) is not None:
                    # The round has lost its sum, and this push replaces one that it had accepted.
                    details.sums.pop(learner, None)
                    details.rebased.discard(learner)
            elif type(effect) is fx.AcceptPush and effect.rebase:
                self._details[effect.key.global_step].rebased.add(effect.key.learner_id)
            elif type(effect) is fx.MergeRound and effect.roll_back_to is not None:
                self._details[effect.global_step].target = effect.roll_back_to
            elif type(effect) in self._takers:
                self._takers[type(effect)](effect)
            elif type(effect) is fx.PublishSeed and type(event) is ev.SeedPersisted:
                seed = TapeSeed(versions=[version_to(x) for x in event.versions])
                self.frame.records.add(at=self._state.now, seed=seed)

    def encoded(self, global_step: int, learner_id: str | None, codec: str) -> None:
        """Records the codec that ``auto`` chose for a push, or for the update if None."""
        self._details[global_step].codecs[learner_id] = codec

    def merging(self, global_step: int, frozen: Sequence[int], *, skips_flattening: bool) -> None:
        """Records how a round is merged, in place of an earlier attempt.

        Args:
            global_step: the round.
            frozen: the pieces that it leaves as they are.
            skips_flattening: whether the hub cannot afford to flatten it.
        """
        if frozen or skips_flattening or global_step in self._details:
            details = self._details[global_step]
            details.frozen = frozen
            details.skips_flattening = skips_flattening

    def take(self) -> bytes:
        """Removes and returns the records so far as a frame payload; empty if there are none."""
        frame = self.frame
        self.frame = TapeFrame()
        return frame.SerializeToString()

    def note(
        self,
        kind: str,
        detail: str = "",
        about: tuple[str, Incarnation] | None = None,
        **numbers: int,
    ) -> None:
        """Records a decision that a replay does not need."""
        note = TapeNote(kind=kind, detail=detail[:_MAX_DETAIL], numbers=numbers)
        if about is not None:
            note.learner_id = about[0]
            note.incarnation = str(about[1])
        if about is None or self._admits(note.learner_id, note.ByteSize()):
            self.frame.records.add(at=self._state.now, note=note)

    def _round(self, effect: fx.PersistRound) -> None:
        summary = effect.summary
        if summary.global_step <= self._recorded:
            return  # a retry of the same round
        self._recorded = summary.global_step
        pushes = self._pushes.pop(summary.global_step, {})
        version = self._state.rounds[0].version
        assert version is not None, "the oldest round is persisted, once it is merged"
        record = self.frame.records.add(at=self._state.now).round
        record.global_step = summary.global_step
        record.fragment = summary.fragment
        record.digest = version.digest
        record.num_live = len(summary.live)
        if summary.contributions and (damping := self._state.rounds[0].damping) < 1:
            record.damping = damping
        if summary.measured_h is not None:
            record.measured_h = summary.measured_h
        for item in summary.contributions:
            process, header = pushes[item.learner_id]
            record.contributions.add(
                learner_id=item.learner_id,
                incarnation_term=item.incarnation.term,
                incarnation_number=item.incarnation.number,
                process=process,
                base_term=item.base.term,
                base_step=item.base.global_step,
                local_step=header.local_step,
                num_tokens=item.num_tokens,
                num_steps=item.num_steps,
                weight=item.weight,
                has_feedback=header.has_feedback,
            )
        for drop in summary.dropped:
            record.dropped[drop.learner_id] = drop.reason
        if summary.global_step in self._details:
            self._add_details(record, summary)

    def _add_details(self, record: TapeRound, summary: fx.RoundSummary) -> None:
        details = self._details.pop(summary.global_step)
        record.codec = details.codecs.get(None, "")
        record.frozen_pieces.extend(details.frozen)
        record.skips_flattening = details.skips_flattening and details.target is None
        for item in record.contributions:
            item.rebased = item.learner_id in details.rebased
            item.sum = details.sums.get(item.learner_id, 0)
            item.codec = details.codecs.get(item.learner_id, "")
        if details.target is not None:
            record.rolled_back_to.CopyFrom(version_to(details.target))
            self.note("rollback", summary.rolled_back, fragment=summary.fragment)

    def _changed(self, effect: fx.LearnerChanged) -> None:
        self.note(effect.state, effect.reason, (effect.learner_id, effect.incarnation))

    def _quarantine(self, effect: fx.QuarantineChanged) -> None:
        kind = "quarantined" if effect.reason else "released"
        self.note(kind, effect.reason, (effect.learner_id, effect.incarnation))

    def _lease(self, effect: fx.GrantData) -> None:
        if (lease := effect.lease) is not None:
            learner = (effect.learner_id, effect.incarnation)
            x = lease.where
            self.note(
                "lease", "", learner, id=lease.lease_id, epoch=x.epoch, start=x.start, stop=x.stop
            )

    def _donor(self, effect: fx.AskDonor) -> None:
        self.note("donor", f"for {effect.recipient_id}", (effect.learner_id, effect.incarnation))

    def _snapshot(self, effect: fx.EndSnapshot) -> None:
        self.note("snapshot", effect.failure, global_step=effect.global_step)

    def _completed(self, effect: fx.Completed) -> None:
        self.note("complete" if self._state.finished else "stop", global_step=effect.global_step)

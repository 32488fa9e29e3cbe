"""A replay of decisions ignores the wording of messages and compares everything else."""

from __future__ import annotations

from dataclasses import replace

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.tape_pb2 import TapeInput, TapeRecord
from decoupled_diloco.values.versions import Incarnation
from diloco_fleet.replay.decisions import replay_decisions
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.synchronizer import SynchronizerCore
from synchronizer_server.tape.inputs import to_json
from synchronizer_server.tape.recorder import term_record

A = {"learner_id": "a", "incarnation": Incarnation(1, 1)}
KEY = ev.PushKey("a", Incarnation(1, 1), 7, 3)
ANSWER = fx.AnswerPush(key=KEY, outcome=fx.Outcome.DROPPED, reason=Reason.TOO_LATE, message="new")
WAIT = fx.WaitChanged(subject="round 7", reason="quorum", detail="new")
END = fx.EndSnapshot(global_step=4, participants=(), left_out={"a": "new"}, failure="new")
KEEP = fx.KeepSnapshot(global_step=4, recorded={}, left_out={"a": "new"})
CHANGED = fx.LearnerChanged(**A, state="gone", reason="new")
QUARANTINE = fx.QuarantineChanged(**A, reason="new", seconds=10.0)
DROP = fx.DropDonor(recovery_id="r", learner_id="a", reason=Reason.NO_PROGRESS, message="new")


def replay_one(monkeypatch, effects, recorded):
    """Replays one tick, to which the core answers ``effects`` and the tape ``recorded``."""
    term = term_record(SynchronizerCore(RunSettings(), term=1).state)
    tick = TapeInput(number=1, event_json=to_json(ev.Tick()), effects_json=to_json(recorded))
    monkeypatch.setattr(SynchronizerCore, "handle", lambda *_: effects)
    start = TapeRecord(input=TapeInput(event_json="null"))
    return replay_decisions([term, start, TapeRecord(input=tick)])


@pytest.mark.parametrize(
    ("effect", "changes"),
    [
        (ANSWER, {"message": "old"}),
        (WAIT, {"detail": "old"}),
        (END, {"left_out": {"a": "old"}, "failure": "old"}),
        (KEEP, {"left_out": {"a": "old"}}),
        (CHANGED, {"reason": "old"}),
        (QUARANTINE, {"reason": "old"}),
        (DROP, {"message": "old"}),
        (fx.EndRecovery(recovery_id="r", reason=Reason.NO_DONOR, message="new"), {"message": "x"}),
        (fx.CountersCut(**A, detail="new"), {"detail": "old"}),
        (fx.RollBackFailed(fragment=1, message="new"), {"message": "old"}),
    ],
)
def test_reworded_message_is_the_same_decision(monkeypatch, effect, changes):
    assert replay_one(monkeypatch, [effect], [replace(effect, **changes)]).num_effects == 1


@pytest.mark.parametrize(
    ("effect", "changes"),
    [
        (ANSWER, {"reason": Reason.NO_PROGRESS}),
        (ANSWER, {"outcome": fx.Outcome.REFUSED}),
        (WAIT, {"reason": "grace"}),
        (WAIT, {"subject": "round 8"}),
        (END, {"failure": ""}),
        (KEEP, {"left_out": {"b": "new"}}),
        (CHANGED, {"state": "left"}),
        (QUARANTINE, {"reason": ""}),
        (QUARANTINE, {"seconds": 20.0}),
        (DROP, {"reason": Reason.LEARNER_GONE}),
        (fx.SendDrain(**A, reason="maintenance"), {"reason": "upgrade"}),
    ],
)
def test_any_other_change_diverges(monkeypatch, effect, changes):
    with pytest.raises(DilocoError, match="REPLAY_DIVERGED: input 1 of term 1"):
        replay_one(monkeypatch, [effect], [replace(effect, **changes)])


@pytest.mark.parametrize("recorded", [[WAIT], [WAIT, ANSWER, ANSWER], [ANSWER, WAIT]])
def test_missing_extra_or_reordered_effect_diverges(monkeypatch, recorded):
    with pytest.raises(DilocoError, match="REPLAY_DIVERGED"):
        replay_one(monkeypatch, [WAIT, ANSWER], recorded)

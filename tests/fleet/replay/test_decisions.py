"""A replay of decisions compares every effect, and refuses the tapes of other releases."""

import math
from dataclasses import replace

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.telemetry.metrics import version
from decoupled_diloco.v1.tape_pb2 import TapeInput, TapeRecord
from decoupled_diloco.values.versions import Incarnation
from diloco_fleet.replay.decisions import replay_decisions
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.synchronizer import SynchronizerCore
from synchronizer_server.tape.inputs import Start, effects_to_json, input_from_json, input_to_json
from synchronizer_server.tape.recorder import term_record
from tests.support.run_settings import paper_settings

A = {"learner_id": "a", "incarnation": Incarnation(1, 1)}
KEY = ev.PushKey("a", Incarnation(1, 1), 7, 3)
ANSWER = fx.AnswerPush(key=KEY, outcome=fx.Outcome.DROPPED, reason=Reason.TOO_LATE, message="new")
WAIT = fx.WaitChanged(subject="round 7", reason="quorum", detail="new")


def replay_one(monkeypatch, effects, recorded, release=None):
    """Replays one tick, to which the core answers ``effects`` and the tape ``recorded``."""
    term = term_record(SynchronizerCore(paper_settings(), term=1).state)
    tick = TapeInput(
        number=1, event_json=input_to_json(ev.Tick()), effects_json=effects_to_json(recorded)
    )
    monkeypatch.setattr(SynchronizerCore, "handle", lambda *_: effects)
    start = TapeRecord(input=TapeInput(event_json=input_to_json(Start(release or version(), None))))
    return replay_decisions([term, start, TapeRecord(input=tick)])


def test_the_same_effects_are_the_same_decisions(monkeypatch):
    assert replay_one(monkeypatch, [WAIT, ANSWER], [WAIT, ANSWER]).num_effects == 2


def test_a_tape_of_another_release_is_refused_with_the_release_to_use(monkeypatch):
    with pytest.raises(DilocoError, match=r"NOT_REPLAYABLE.*with release 7\.1\.0"):
        replay_one(monkeypatch, [WAIT], [WAIT], release="7.1.0")


@pytest.mark.parametrize("loss", [None, 0.1 + 0.2, math.inf, math.nan])
def test_an_event_keeps_every_bit_of_its_floats(loss):
    event = ev.StepReported(**A, local_step=3, num_steps=1, num_tokens=8, loss=loss)
    assert repr(input_from_json(input_to_json(event))) == repr(event)


@pytest.mark.parametrize(
    ("effect", "changes"),
    [
        (ANSWER, {"reason": Reason.NO_PROGRESS}),
        (ANSWER, {"outcome": fx.Outcome.REFUSED}),
        (WAIT, {"reason": "grace"}),
        (WAIT, {"subject": "round 8"}),
        (fx.SendDrain(**A, reason="maintenance"), {"reason": "upgrade"}),
    ],
)
def test_any_change_diverges(monkeypatch, effect, changes):
    with pytest.raises(DilocoError, match="REPLAY_DIVERGED: input 1 of term 1"):
        replay_one(monkeypatch, [effect], [replace(effect, **changes)])


@pytest.mark.parametrize("recorded", [[WAIT], [WAIT, ANSWER, ANSWER], [ANSWER, WAIT]])
def test_missing_extra_or_reordered_effect_diverges(monkeypatch, recorded):
    with pytest.raises(DilocoError, match="REPLAY_DIVERGED"):
        replay_one(monkeypatch, [WAIT, ANSWER], recorded)

"""Feeds a recorded tape to the synchronizer's core in virtual time and compares its effects."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import zip_longest
from typing import Any, Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1.tape_pb2 import TapeRecord, TapeTerm
from diloco_fleet.compat.tapes import unrecorded_events
from synchronizer_server.core.effects import Effect, PublishRound
from synchronizer_server.core.events import Event
from synchronizer_server.core.state import Restored
from synchronizer_server.core.synchronizer import SynchronizerCore
from synchronizer_server.tape.inputs import from_json, to_json
from synchronizer_server.tape.reader import rules_in, settings_in

_TEXT_FIELDS: Final = {
    "AnswerPush": ("message",),
    "CountersCut": ("detail",),
    "DropDonor": ("message",),
    "EndRecovery": ("message",),
    "EndSnapshot": ("left_out", "failure"),
    "KeepSnapshot": ("left_out",),
    "LearnerChanged": ("reason",),
    "QuarantineChanged": ("reason",),
    "RollBackFailed": ("message",),
    "WaitChanged": ("detail",),
}
"""By effect, the fields that hold human-readable text, or a map with such text as its values."""


@dataclass(slots=True)
class Decided:
    """Totals of a matching replay: terms, events, effects, rounds and virtual seconds."""

    num_terms: int = 0
    num_events: int = 0
    num_effects: int = 0
    num_rounds: int = 0
    virtual_s: float = 0.0


def replay_decisions(tape: Iterable[TapeRecord]) -> Decided:
    """Feeds each recorded event to a new core and checks that the effects match the tape.

    The wording of human-readable messages is ignored, because it may change between versions.

    Raises:
        DilocoError: REPLAY_DIVERGED at the first effect that differs; NOT_REPLAYABLE if the tape is
            not of level full or has a gap; any error from reading the tape.
    """
    decided = Decided()
    _feed(tape, decided)
    if not decided.num_events:
        raise DilocoError(
            Reason.NOT_REPLAYABLE,
            "the tape holds no inputs of the core; record a real fleet with --tape full",
        )
    return decided


def _feed(tape: Iterable[TapeRecord], decided: Decided) -> None:
    term = TapeTerm()
    core = None
    number = 0
    for record in tape:
        if record.HasField("term"):
            term = record.term
            core = None
            number = 0
        if not record.HasField("input"):
            continue
        given = _given(record, term, number)
        number += 1
        if given is None or isinstance(given, Restored):
            core = SynchronizerCore(
                settings_in(term),
                term=term.term,
                num_fragments=record.input.num_fragments,
                restored=given,
                now=record.at,
            )
            core.state.rules = rules_in(term)
            decided.num_terms += 1
            continue
        assert core is not None, "input 0 starts it"
        decided.virtual_s += record.at - core.state.now
        for event in unrecorded_events(core.state, record.input):
            core.handle(event, record.at)
        # Use the recorded time, because a sum of delays would differ in the last bit.
        effects = core.handle(given, record.at)
        _compare(core, record, effects)
        decided.num_events += 1
        decided.num_effects += len(effects)
        decided.num_rounds += sum(isinstance(x, PublishRound) for x in effects)


def _given(record: TapeRecord, term: TapeTerm, number: int) -> Event | Restored | None:
    refusal = DilocoError(
        Reason.NOT_REPLAYABLE,
        f"input {number} of term {term.term} is missing or from another version; replay all files "
        "of the term with the version that wrote them",
    )
    try:
        given = from_json(record.input.event_json)
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise refusal from error
    if record.input.number == number and math.isfinite(record.at):
        if number and isinstance(given, Event):
            return given
        if not number and isinstance(given, Restored | None):
            return given
    raise refusal


def _compare(core: SynchronizerCore, record: TapeRecord, effects: list[Effect]) -> None:
    ours = to_json(effects)
    theirs = record.input.effects_json
    if ours == theirs:
        return
    pairs = zip_longest(json.loads(ours), json.loads(theirs), fillvalue="nothing")
    for here, there in pairs:
        if _without_wording(here) != _without_wording(there):
            raise DilocoError(
                Reason.REPLAY_DIVERGED,
                f"input {record.input.number} of term {core.state.term}, after round "
                f"{core.state.committed}, is the first with a different effect: {here}, on the "
                f"tape {there}; replay with the version that recorded it",
                global_step=core.state.committed,
            )


def _without_wording(effect: Any) -> str:  # noqa: ANN401 - any JSON value
    """An effect as JSON, with each human-readable text reduced to whether it is empty.

    Emptiness has a meaning: an empty ``failure``, for example, marks a complete snapshot.
    """

    def reduce(text: object) -> object:
        match text:
            case str():
                return "text" if text else ""
            case {"map": list(items)}:
                return [[x[0], reduce(x[1])] if isinstance(x, list) and x[1:] else x for x in items]
        return text

    if isinstance(effect, dict):
        effect = {
            kind: {k: reduce(v) if k in _TEXT_FIELDS[kind] else v for k, v in fields.items()}
            if kind in _TEXT_FIELDS and isinstance(fields, dict)
            else fields
            for kind, fields in effect.items()
        }
    return json.dumps(effect)

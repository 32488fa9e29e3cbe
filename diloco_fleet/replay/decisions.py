"""Feeds a live tape to the synchronizer's core in virtual time, and compares what it decides."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import zip_longest

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1.tape_pb2 import TapeRecord, TapeTerm
from synchronizer_server.core.effects import Effect, PublishRound
from synchronizer_server.core.events import Event
from synchronizer_server.core.state import Restored
from synchronizer_server.core.synchronizer import SynchronizerCore
from synchronizer_server.tape.inputs import from_json, to_json
from synchronizer_server.tape.reader import settings_in


@dataclass(slots=True)
class Decided:
    """What came out the same: terms, their events, effects and rounds, and their seconds."""

    num_terms: int = 0
    num_events: int = 0
    num_effects: int = 0
    num_rounds: int = 0
    virtual_s: float = 0.0


def replay_decisions(tape: Iterable[TapeRecord]) -> Decided:
    """Gives every recorded event to a new core at its time; all effects must be those recorded.

    Raises:
        DilocoError: REPLAY_DIVERGED at the first effect that differs; NOT_REPLAYABLE where the tape
            is not of level full, or has a hole; what reading raises.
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
    term, core, number = TapeTerm(), None, 0
    for record in tape:
        if record.HasField("term"):
            term, core, number = record.term, None, 0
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
            core.state.norm_bound_follows = term.norm_bound_follows
            decided.num_terms += 1
            continue
        assert core is not None, "input 0 starts it"
        decided.virtual_s += record.at - core.state.now
        if record.input.num_fragments != core.state.num_fragments:
            core.fix_layout(record.input.num_fragments)
        # The recorded time itself: a sum of delays would differ from it in the last bit.
        effects = core.handle(given, record.at)
        _compare(core, record, effects)
        decided.num_events += 1
        decided.num_effects += len(effects)
        decided.num_rounds += sum(isinstance(x, PublishRound) for x in effects)


def _given(record: TapeRecord, term: TapeTerm, number: int) -> Event | Restored | None:
    refusal = DilocoError(
        Reason.NOT_REPLAYABLE,
        f"input {number} of term {term.term} is missing or of another version; give all files of "
        "the term to the version that wrote them",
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
    ours, theirs = to_json(effects), record.input.effects_json
    if ours == theirs:
        return
    pairs = zip_longest(json.loads(ours), json.loads(theirs), fillvalue="nothing")
    here, there = next((pair for pair in pairs if pair[0] != pair[1]), (ours, theirs))
    raise DilocoError(
        Reason.REPLAY_DIVERGED,
        f"input {record.input.number} of term {core.state.term}, after round "
        f"{core.state.committed}, is the first that is decided otherwise: {here}, on the tape "
        f"{there}; replay with the version that recorded it",
        global_step=core.state.committed,
    )

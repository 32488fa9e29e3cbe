"""Feeds a recorded tape to the synchronizer's core in virtual time and compares its effects.

The core holds only today's decisions, so it replays only the tapes of its own release.
"""

import json
import math
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import zip_longest

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.telemetry.metrics import version
from decoupled_diloco.v1.tape_pb2 import TapeRecord, TapeTerm
from synchronizer_server.core.effects import Effect, PublishRound
from synchronizer_server.core.events import Event
from synchronizer_server.core.synchronizer import SynchronizerCore
from synchronizer_server.tape.inputs import (
    Start,
    effects_to_json,
    input_from_json,
    release_that_reads,
)
from synchronizer_server.tape.reader import settings_in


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

    Raises:
        DilocoError: REPLAY_DIVERGED at the first effect that differs; NOT_REPLAYABLE if the tape is
            not of level full, has a gap or is from another release; any error from reading it.
    """
    decided = Decided()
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
        if isinstance(given, Start):
            core = SynchronizerCore(
                settings_in(term),
                term=term.term,
                num_fragments=record.input.num_fragments,
                restored=given.restored,
                now=record.at,
            )
            decided.num_terms += 1
            continue
        assert core is not None, "input 0 starts it"
        decided.virtual_s += record.at - core.state.now
        # Use the recorded time, because a sum of delays would differ in the last bit.
        effects = core.handle(given, record.at)
        _compare(core, record, effects)
        decided.num_events += 1
        decided.num_effects += len(effects)
        decided.num_rounds += sum(isinstance(x, PublishRound) for x in effects)
    if not decided.num_events:
        raise DilocoError(
            Reason.NOT_REPLAYABLE,
            "the tape holds no inputs of the core; record a real fleet with --tape full",
        )
    return decided


def _given(record: TapeRecord, term: TapeTerm, number: int) -> Event | Start:
    """Returns the input of a record, which must have this number in its term."""
    text = record.input.event_json
    refusal = DilocoError(
        Reason.NOT_REPLAYABLE,
        f"input {number} of term {term.term} is missing or damaged; replay all files of the term",
    )
    if record.input.number != number or not math.isfinite(record.at):
        raise refusal
    try:
        if number == 0 and (release := release_that_reads(text)) != version():
            raise DilocoError(
                Reason.NOT_REPLAYABLE,
                f"another release made the decisions of term {term.term}, and this is "
                f"{version()}; compare them with release {release}, or replay the training "
                "without --decisions",
            )
        given = input_from_json(text)
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise refusal from error
    if isinstance(given, Start) != (number == 0):
        raise refusal
    return given


def _compare(core: SynchronizerCore, record: TapeRecord, effects: list[Effect]) -> None:
    ours = effects_to_json(effects)
    theirs = record.input.effects_json
    if ours == theirs:
        return
    pairs = zip_longest(json.loads(ours), json.loads(theirs), fillvalue="nothing")
    for here, there in pairs:
        if json.dumps(here) != json.dumps(there):  # A NaN equals itself only as text.
            raise DilocoError(
                Reason.REPLAY_DIVERGED,
                f"input {record.input.number} of term {core.state.term}, after round "
                f"{core.state.committed}, is the first with a different effect: {here}, on the "
                f"tape {there}; replay with the version that recorded it",
                global_step=core.state.committed,
            )

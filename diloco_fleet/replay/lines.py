"""Formats tape records as human-readable lines."""

from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final

from google.protobuf.text_format import MessageToString

from decoupled_diloco.v1.tape_pb2 import TapeRecord, TapeRound, TapeTerm
from decoupled_diloco.v1.trace_pb2 import TraceEntry
from diloco_fleet.replay.stats import platform_text
from diloco_fleet.replay.traces import recovery_mode, saved_trace
from synchronizer_server.tape.reader import settings_in

_MOST_APPLIES: Final = 3


def printable(text: str) -> str:
    """Escapes terminal control characters in text that may come from a learner."""
    return text if text.isprintable() else ascii(text)[1:-1]


def line_of(record: TapeRecord) -> str:
    """Describes a record in one line."""
    match record.WhichOneof("kind"):
        case "term":
            text = _term(record.term)
        case "seed":
            text = f"seed of {len(record.seed.versions)} fragments"
        case "round":
            text = _round(record.round)
        case "trace":
            trace = record.trace.trace
            head = f"{record.trace.learner_id} has reached step {trace.local_step}"
            text = "; ".join([head, *_entries(trace.entries)])
        case "note":
            note = record.note
            numbers = [f"{name}={value}" for name, value in sorted(note.numbers.items())]
            words = [f"{note.kind}:", note.learner_id, note.incarnation, *numbers, note.detail]
            text = " ".join(filter(None, words))
        case _:
            text = f"{record.input.event_json} -> {record.input.effects_json}"
    return printable(text)


def _term(term: TapeTerm) -> str:
    run = settings_in(term)
    step = max((x.global_step for x in term.versions), default=0)
    return (
        f"term of run {run.run_id} begins at global step {step}: quorum {term.quorum}, "
        f"{run.codec_up} up, {run.codec_down} down, {platform_text(term.platform)}"
    )


def _round(round_: TapeRound) -> str:
    parts = [
        f"{x.learner_id} (step {x.local_step}, {'older ' * x.rebased}base {x.base_step}, "
        f"weight {x.weight:g})"
        for x in round_.contributions
    ]
    parts += [f"without {learner_id} ({why})" for learner_id, why in sorted(round_.dropped.items())]
    if round_.damping:
        parts.append(f"damped by a factor of {round_.damping:.2f}")
    if round_.skips_flattening:
        parts.append("not flattened")
    if round_.frozen_pieces:
        parts.append(f"{len(round_.frozen_pieces)} frozen pieces")
    if round_.HasField("rolled_back_to"):
        parts.append(f"rolled back to round {round_.rolled_back_to.global_step}")
    head = f"round {round_.global_step} fragment {round_.fragment} #{round_.digest[:4].hex()}"
    return f"{head}: {', '.join(parts)}"


def _entries(entries: Iterable[TraceEntry]) -> Iterator[str]:
    for (step, applies), group in groupby(entries, lambda x: (x.local_step, x.HasField("apply"))):
        texts = [f"at {step} {_entry(x)}" for x in group]
        if applies and len(texts) > _MOST_APPLIES:
            texts = [f"at {step} applies {len(texts)} updates"]
        yield from texts


def _entry(entry: TraceEntry) -> str:
    if entry.HasField("trainer"):
        return f"the shipped trainer starts on {entry.trainer.device}"
    if entry.HasField("apply"):
        applied = entry.apply
        return f"applies {applied.term}/{applied.global_step} to fragment {applied.fragment}"
    if entry.HasField("begin"):
        begin = entry.begin
        origin = {
            "params": "the published parameters",
            "peer": f"the inner state of {begin.donor_id} at its step {begin.donor_step}",
            "checkpoint": f"the state saved at step {saved_trace(begin.saved).local_step}",
        }
        return f"begins with {origin[recovery_mode(begin)]}"
    text = MessageToString(entry, as_one_line=True)
    return text.removeprefix(f"local_step: {entry.local_step} ")

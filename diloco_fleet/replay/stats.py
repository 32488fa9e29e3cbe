"""Statistics of a tape."""

from collections import Counter
from dataclasses import dataclass, field

from decoupled_diloco.v1.tape_pb2 import TapeRound, TapeTerm, TapeTrace
from decoupled_diloco.v1.trace_pb2 import Platform
from diloco_fleet.replay.traces import ProcessId, recovery_mode
from synchronizer_server.tape.reader import Tape, settings_in


@dataclass(slots=True, kw_only=True)
class TapeStats:
    """A summary of a tape's contents.

    Attributes:
        global_step: the global step of its last round.
        participation: contributors over live learners; None without rounds.
        measured_h: mean inner steps between two merges of a fragment; None if unknown.
        rounds_by_contributors: rounds by their number of contributors.
        contributions: accepted pushes by learner.
        dropped: pushes left out, by reason.
        recoveries: learner processes by the source of their initial state.
        notes: other decisions by kind.
        platforms: terms and learner processes by platform.
        codecs: terms by their codecs.
        chosen_codecs: pushes and updates by the codec that ``auto`` chose.
        num_inputs: inputs of the core, at level full.
    """

    run_id: str
    synthetic: bool
    num_files: int
    num_bytes: int
    terms: list[int] = field(default_factory=list)
    global_step: int = 0
    num_rounds: int = 0
    participation: float | None = None
    measured_h: float | None = None
    rounds_by_contributors: Counter[int] = field(default_factory=Counter)
    contributions: Counter[str] = field(default_factory=Counter)
    num_rebased: int = 0
    dropped: Counter[str] = field(default_factory=Counter)
    recoveries: Counter[str] = field(default_factory=Counter)
    notes: Counter[str] = field(default_factory=Counter)
    platforms: Counter[str] = field(default_factory=Counter)
    codecs: Counter[str] = field(default_factory=Counter)
    chosen_codecs: Counter[str] = field(default_factory=Counter)
    num_inputs: int = 0


def platform_text(platform: Platform) -> str:
    """Formats a platform for display."""
    if platform.kernels:
        return f"{platform.kernels} kernels"
    if not platform.torch_version:
        return "simulated"
    return f"torch {platform.torch_version} {platform.cpu_capability} threads={platform.threads}"


def stats_of(tape: Tape) -> TapeStats:
    """Reads a whole tape and summarizes it. Errors from reading propagate."""
    stats = TapeStats(
        run_id=tape.settings.run_id,
        synthetic=tape.first_term.synthetic,
        num_files=len(tape.files),
        num_bytes=sum(x.stat().st_size for x in tape.files),
    )
    begun: set[ProcessId] = set()
    num_live = 0
    num_measured = 0
    sum_h = 0.0
    for record in tape:
        match record.WhichOneof("kind"):
            case "term":
                _term(stats, record.term)
            case "round":
                _round(stats, record.round)
                num_live += max(record.round.num_live, len(record.round.contributions))
                num_measured += record.round.HasField("measured_h")
                sum_h += record.round.measured_h
            case "trace":
                _trace(stats, record.trace, begun)
            case "note":
                stats.notes[record.note.kind] += 1
            case "input":
                stats.num_inputs += 1
    stats.participation = stats.contributions.total() / num_live if num_live else None
    stats.measured_h = sum_h / num_measured if num_measured else None
    return stats


def _term(stats: TapeStats, term: TapeTerm) -> None:
    settings = settings_in(term)
    stats.terms.append(term.term)
    stats.platforms[platform_text(term.platform)] += 1
    stats.codecs[f"{settings.codec_up} up and {settings.codec_down} down"] += 1


def _round(stats: TapeStats, round_: TapeRound) -> None:
    stats.global_step = round_.global_step
    stats.num_rounds += 1
    stats.rounds_by_contributors[len(round_.contributions)] += 1
    stats.contributions.update(x.learner_id for x in round_.contributions)
    stats.num_rebased += sum(x.rebased for x in round_.contributions)
    stats.dropped.update(round_.dropped.values())
    stats.chosen_codecs.update(f"{x.codec} up" for x in round_.contributions if x.codec)
    if round_.codec:
        stats.chosen_codecs[f"{round_.codec} down"] += 1


def _trace(stats: TapeStats, segment: TapeTrace, begun: set[ProcessId]) -> None:
    process_id = ProcessId(segment.learner_id, segment.trace.process)
    entries = segment.trace.entries
    if entries and entries[0].HasField("begin") and process_id not in begun:
        begun.add(process_id)
        stats.recoveries[recovery_mode(entries[0].begin)] += 1
        stats.platforms[platform_text(entries[0].begin.platform)] += 1

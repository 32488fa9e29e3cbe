"""Renders the live view of a fleet for a terminal."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from decoupled_diloco.config.fields import with_unit
from decoupled_diloco.config.spellings import TOKENS
from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.values.curves import rank_name
from diloco_fleet.admin.status import LEADING, Seen, Snapshot, duration, find_leader, wait_text
from diloco_fleet.report.data_ledger import is_stream, source_label
from diloco_fleet.run_files import FleetFile
from diloco_fleet.view.learner_table import LearnerTable, literal, natural, size

_ASKING: Final = ("collecting", "suspended", "grace")
"""Round states in which more learners may be pulled, so the target is at least the quorum."""
_RUNNING: Final = ("", "running")
_MAX_SHOWN: Final = 8

_LOOKS: Final = {
    "healthy": ("healthy", "green"),
    "degraded": ("needs attention", "yellow"),
    "stalled": ("needs attention", "red"),
}
_LEGEND: Final = (
    "up, down, merged: in this term   merged: contributions (-N pushes not merged)   behind: "
    "fragments with an update not yet applied   in model: the merged share of its work"
)

_BARS: Final = "▁▂▃▄▅▆▇█"
_MAX_EVALUATIONS: Final = 5

Named = Sequence[tuple[str, Sequence[admin_pb2.CurvePoint]]]
"""Curves with their titles. Each has at least one point."""

_MAX_WARNINGS: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Scene(Snapshot):
    """Everything that a view shows: the synchronizers' answers, and what else is known.

    Attributes:
        run_id: id of the run.
        address: comma-separated host:port of the synchronizers.
        phase: the supervisor's phase; empty if unknown.
        processes: state of every process as the supervisor sees it, with its restarts.
        pages: URL of each synchronizer's status page.
    """

    run_id: str
    address: str
    phase: str = ""
    processes: Mapping[str, tuple[str, int]] = field(default_factory=dict)
    pages: Sequence[str] = ()

    @property
    def missed(self) -> bool:
        """Whether a synchronizer that answered before has unexpectedly stopped answering."""
        return self.status is not None and self.away_s > 0.0 and self.phase in _RUNNING

    @property
    def time_left(self) -> str:
        """The leader's estimate; empty without one, and while the run is not advancing."""
        status = self.status
        is_moving = self.phase in _RUNNING and self.away_s == 0.0
        if status is None or not is_moving or status.state != "running":
            return ""
        return f"about {duration(status.seconds_left)} to go" if status.seconds_left else ""


def render(scene: Scene) -> RenderableType:
    """Renders the scene with its health first, because a terminal cuts off the last lines."""
    status = scene.status
    if status is None:
        waiting = Text("waiting for the synchronizer to answer", style="dim")
        return Group(_headline(scene), waiting, process_table(scene.processes))
    parts: list[RenderableType] = [_headline(scene), _progress(status, scene.time_left)]
    # An old answer says nothing about the present.
    if status.HasField("health") and not scene.missed:
        title, style = _LOOKS.get(status.health.state, (status.health.state, ""))
        parts.append(literal(f"{title}: {status.health.message}", style))
    training: Named = [("training loss", status.curves.losses)] if status.curves.losses else []
    evaluations = rank_evaluations(status.curves)
    parts.append(_CurveLines([*training, *evaluations[:1]]))
    parts.append(LearnerTable(status, scene.processes))
    parts += [literal(line, "yellow") for line in warning_lines(status)]
    parts.append(_CurveLines(evaluations[1:_MAX_EVALUATIONS]))
    if num_more := len(evaluations[_MAX_EVALUATIONS:]):
        parts.append(literal(f"the status page and `diloco report` have {num_more} more", "dim"))
    parts += map(literal, leadership_lines(scene.synchronizers))
    parts += map(literal, _all_shard_lines(status, scene.synchronizers))
    if scene.pages:
        parts.append(Text(pages_line(scene.pages)))
    parts += map(literal, (*map(site_line, status.sites), *_round_lines(status)))
    return Group(*parts)


def shard_lines(shards: Sequence[admin_pb2.ShardStatus]) -> list[str]:
    """Describes each of a synchronizer's shards; of many, only the first that have a problem."""
    lines = [f"shard {i} at {x.address}: {shard_text(x)}" for i, x in enumerate(shards)]
    if len(shards) <= _MAX_SHOWN:
        return lines
    failing = [line for line, x in zip(lines, shards, strict=True) if is_failing(x) or x.slowdown]
    num_serving = len(shards) - sum(map(is_failing, shards))
    summary = f"{num_serving} of {len(shards)} synchronizer shards are serving"
    return [summary, *failing[:_MAX_SHOWN]]


def _all_shard_lines(shown: admin_pb2.GetStatusResponse, others: Sequence[Seen]) -> list[str]:
    """Describes the shards in the status that is shown, and then those of other synchronizers."""
    own = [x.address for x in shown.shards]
    return shard_lines(shown.shards) + [
        f"{'standby' if x.role != LEADING else 'leader'} {x.address}: {line}"
        for x in others
        if x.status is not None and [shard.address for shard in x.status.shards] != own
        for line in shard_lines(x.status.shards)
    ]


def is_failing(shard: admin_pb2.ShardStatus) -> bool:
    """Whether a shard keeps its synchronizer from storing rounds."""
    return bool(shard.reason or shard.stalled_seconds or not shard.connected)


def shard_text(shard: admin_pb2.ShardStatus) -> str:
    """Describes a shard's failure, or else its work and its use of its machine."""
    if shard.reason:
        return f"{shard.reason}: {shard.message}"
    if not shard.connected:
        return "not connected"
    if shard.stalled_seconds:
        return f"SHARD_STALLED: it has not finished its work for {shard.stalled_seconds:.0f} s"
    if shard.slowdown:
        return f"SHARD_SLOW: it costs the rounds {shard.slowdown:.0%} of their pace"
    info = shard.info
    parts = [f"{shard.num_parameters:,} parameters"]
    if shard.num_rounds or not info.bytes_copied:
        parts += [
            f"{shard.num_rounds} rounds logged",
            f"{shard.num_relayed} pushes through the leader",
        ]
    if info.bytes_copied:
        parts.append(f"{size(info.bytes_copied)} copied")
    if info.memory_bytes:
        limit = f" of {size(info.memory_limit_bytes)}" if info.memory_limit_bytes else ""
        parts.append(f"memory {size(info.memory_bytes)}{limit}")
    if info.HasField("disk_free_bytes"):
        parts.append(f"{size(info.disk_free_bytes)} of disk free")
    return ", ".join(parts)


def _headline(scene: Scene) -> Text:
    text = Text.assemble(literal(scene.run_id, "bold"), f"  {scene.address}")
    states = [shown_phase(scene), scene.status.state if scene.status else ""]
    text.append("  " + ", ".join(dict.fromkeys(state for state in states if state)))
    if scene.missed:
        text.append(
            f"  synchronizer unreachable for {duration(scene.away_s)}, learners keep training",
            style="yellow",
        )
    return text


def pages_line(pages: Sequence[str]) -> str:
    """Returns the line with the URLs of the status pages."""
    return f"status page{'s' if len(pages) > 1 else ''}: {', '.join(pages)}"


def leadership_lines(synchronizers: Sequence[Seen]) -> list[str]:
    """Describes the roles and the replication state; empty for a single synchronizer."""
    if len(synchronizers) < 2:
        return []
    roles = [f"{x.address} {x.role}" + (f" term {x.term}" if x.term else "") for x in synchronizers]
    lines = ["synchronizers: " + ", ".join(roles)]
    leader = find_leader(synchronizers)
    if leader is not None and leader.status is not None:
        lines.append(_replication_line(leader.status.replication))
    return lines


def _replication_line(replication: admin_pb2.ReplicationStatus) -> str:
    """Describes the leader's standbys and its leader lease."""
    standbys = [
        f"standby {x.standby_id} {'in sync' if x.in_sync else 'not in sync'} at "
        f"global step {x.acked_global_step}" + ("" if x.connected else ", not connected")
        for x in replication.replicas
    ]
    parts = [f"replication {replication.mode or 'unknown'}", *(standbys or ["no standby in sync"])]
    if replication.by_word:
        parts.append("leads by forced promotion")
    else:
        parts.append("lease held" if replication.lease_held else "lease not held")
    if replication.unsafe_rounds:
        parts.append(f"a failover now would lose {replication.unsafe_rounds} rounds")
    return ", ".join(parts)


def shown_phase(scene: Scene) -> str:
    """Returns the supervisor's phase, or ``starting`` until the synchronizer first answers."""
    return "starting" if scene.status is None and scene.phase in _RUNNING else scene.phase


def process_states(fleet: FleetFile) -> dict[str, tuple[str, int]]:
    """Returns the ``processes`` of a `Scene`."""
    return {info.name: (info.state, info.restarts) for info in fleet.processes}


def process_table(processes: Mapping[str, tuple[str, int]]) -> Table:
    """Returns the state of every process as the supervisor sees it, with its restarts."""
    table = Table(box=None, pad_edge=False, header_style="bold", padding=(0, 2, 0, 0))
    table.add_column("process", no_wrap=True)
    table.add_column("state", no_wrap=True)
    table.add_column("restarts", justify="right", no_wrap=True)
    for name in sorted(processes, key=natural):
        state, restarts = processes[name]
        table.add_row(literal(name), state, str(restarts))
    return table


def _progress(status: admin_pb2.GetStatusResponse, remaining: str) -> RenderableType:
    steps = f" / {status.total_global_steps}" if status.total_global_steps else ""
    done, total, text = measure_progress(status)
    counts = f"global step {status.global_step}{steps}   {text}".rstrip()
    if not total:
        return Text(f"{counts}   {remaining}".rstrip())
    row = Table.grid(padding=(0, 1))
    for is_text in (True, False, True, True):  # Only the bar shrinks on a narrow terminal.
        row.add_column(no_wrap=is_text)
    row.add_row(
        counts, ProgressBar(total=total, completed=min(done, total), width=30),
        f"{done / total:.0%}", remaining,
    )  # fmt: skip
    return row


def measure_progress(status: admin_pb2.GetStatusResponse) -> tuple[int, int, str]:
    """Returns how much is done, the run's length or 0, and both as text unless they are steps."""
    if status.total_tokens and status.role == LEADING:  # Only the leader counts tokens.
        done, total = status.num_tokens, status.total_tokens
        return done, total, f"tokens {with_unit(done, TOKENS)} / {with_unit(total, TOKENS)}"
    done, total = status.passes.num_samples, status.passes.total_samples
    if done or total:
        return done, total, f"{_data_unit(status.data)} {done:,}{f' / {total:,}' if total else ''}"
    return status.global_step, status.total_global_steps, ""


def _data_unit(data: admin_pb2.DataStatus) -> str:
    has_stream = any(is_stream(x.name, has_length=x.length > 0) for x in data.sources)
    return "batches" if has_stream else "samples"


def _round_lines(status: admin_pb2.GetStatusResponse) -> Iterator[str]:
    totals = status.totals
    participation = f"{totals.participation:.0%}" if totals.live else "-"
    measured_h = f"{totals.measured_h:.1f}" if totals.measured_h > 0.0 else "-"
    yield (
        f"since the term began {duration(status.uptime_seconds)} ago: up {size(totals.bytes_up)}, "
        f"down {size(totals.bytes_down)}, participation {participation}, measured H {measured_h}"
    )
    yield _LEGEND
    pace = f"grace {status.pace.grace_seconds:.3f} s   inner step {status.pace.step_seconds:.3f} s"
    yield f"quorum {status.quorum}   {pace}"
    if status.is_fine_tuning:
        yield "a fine-tuning: rounds are not flattened"
    for round_ in status.rounds:
        wanted = len(round_.pending) + len(round_.accepted)
        if round_.state in _ASKING:
            wanted = max(wanted, status.quorum)
        grace = f", grace {round_.grace_seconds:.3f} s" if round_.grace_seconds else ""
        yield (
            f"round {round_.global_step} of fragment {round_.fragment}: {round_.state}, "
            f"{len(round_.accepted)} of {wanted} contributions{grace}"
        )
    yield from data_lines(status)
    if reasons := [f"{x.learner_id} {x.last_reason}" for x in status.learners if x.last_reason]:
        yield f"last refusals in this term: {', '.join(reasons)}"
    for learner in (x for x in status.learners if x.quarantine):
        yield f"{learner.learner_id} is left out: {learner.quarantine}"
    if (snapshot := status.snapshot).last:
        out = ", ".join(f"{name} ({why})" for name, why in sorted(snapshot.left_out.items()))
        complete = f"is complete, without {out}" if out else "is complete"
        outcome = f"failed: {snapshot.failure}" if snapshot.failure else complete
        yield f"snapshot {snapshot.last} {outcome}"
    yield from map(wait_text, status.waits)


def site_line(site: admin_pb2.SiteStatus) -> str:
    """Describes a site's relays, and what its link has carried in this term."""
    count = len(site.learners)
    learners = f"{count} learner{'s' if count > 1 else ''}" if count else "no learner names it"
    parts = [learners, "relayed" if site.relayed else "not relayed"]
    parts += [f"relay {x.address} {x.state}" for x in site.relays]
    parts += [f"{site.num_sums:,} sums"] if site.num_sums or site.relays else []
    parts += [f"up {size(site.bytes_up)}", f"down {size(site.bytes_down)}"]
    return f"site {site.name}: {', '.join(parts)}"


def data_lines(status: admin_pb2.GetStatusResponse) -> list[str]:
    """Returns the state of leased data and each learner's token counts, if there are any."""
    lines = []
    data = status.data
    settled = f"{data.num_merged:,} merged or skipped, {data.num_returned:,} given back"
    if data.mode == "leases" and data.sources:  # Each source has its own epochs.
        lines.append(f"data: {data.num_leased:,} {_data_unit(data)} on lease, {settled}")
    elif data.mode == "leases" and (data.num_leased or data.num_merged or data.num_free):
        lines.append(
            f"data: epoch {data.epoch}, {data.num_free:,} samples free, {data.num_leased:,} on "
            f"lease, {settled}"
        )
    if data.sources:
        largest = sorted(data.sources, key=lambda x: -x.share)
        lines.append(f"sources: {_join_first([*map(_source_text, largest)])}")
    num_fragments = max(len(status.versions), 1)
    if texts := [_learner_text(x, num_fragments) for x in status.learners if x.tokens_processed]:
        lines.append(f"tokens trained / merged: {_join_first(texts)}")
    return lines


def _source_text(source: admin_pb2.SourceStatus) -> str:
    epochs = f" ({source.epochs:.2f} epochs)" if source.length else ""
    return f"{source_label(source.name, has_length=source.length > 0)} {source.share:.1%}{epochs}"


def _join_first(texts: list[str]) -> str:
    rest = [f"and {len(texts) - _MAX_SHOWN} more"] if len(texts) > _MAX_SHOWN else []
    return ", ".join([*texts[:_MAX_SHOWN], *rest])


def _learner_text(learner: admin_pb2.LearnerStatus, num_fragments: int) -> str:
    merged = learner.tokens_merged // num_fragments
    text = f"{learner.learner_id} {learner.tokens_processed:,} / {merged:,}"
    if learner.data_stop:
        text += f" (sample {learner.data_position:,}, lease to {learner.data_stop:,})"
    return text


@dataclass(frozen=True, slots=True)
class _CurveLines:
    """Renders each curve's first and newest value, with bars where the terminal has them."""

    curves: Named

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        width = max((len(name) for name, _ in self.curves), default=0)
        for name, points in self.curves:
            between = "->" if options.ascii_only else _bars([x.value for x in points])
            newest = f"{points[-1].value:.5g} at global step {points[-1].global_step}"
            yield literal(f"{name:<{width}}  {points[0].value:.5g} {between} {newest}")


def rank_evaluations(curves: admin_pb2.Curves) -> Named:
    """Returns the evaluations, with the losses first."""
    ranked = sorted(curves.evaluations, key=lambda x: rank_name(x.name))
    return [(f"evaluation {x.name}", x.points) for x in ranked if x.points]


def _bars(values: Sequence[float]) -> str:
    """Draws one bar for each value, and a question mark for one that is not finite."""
    finite = [x / 2 for x in values if math.isfinite(x)]  # The halves' range cannot overflow.
    low = min(finite, default=0.0)
    high = max(finite, default=0.0)
    return "".join(
        _BARS[round((x / 2 - low) / (high - low or 1.0) * (len(_BARS) - 1))]
        if math.isfinite(x)
        else "?"
        for x in values
    )


def _warning_line(warning: admin_pb2.RunWarning, *, in_full: bool = False) -> str:
    """Describes one warning, without the output that it may quote. A resolved one is brief."""
    times = f", {warning.count} times" if warning.count > 1 else ""
    head = f"{warning.subject}: {warning.reason} (global step {warning.global_step}{times})"
    cause = warning.message.partition("\n")[0]
    return f"warning: {head}: {cause}" if in_full or not warning.resolved else f"resolved: {head}"


def warning_lines(status: admin_pb2.GetStatusResponse) -> list[str]:
    """Describes the newest warnings. Resolved ones are the first to be left out."""
    ordered = sorted(status.warnings, key=lambda x: not x.resolved)
    lines = [_warning_line(x) for x in ordered[-_MAX_WARNINGS:]]
    if num_more := len(ordered) - len(lines):
        lines.append(f"`diloco status --json` lists {num_more} more")
    if quoting := [x for x in ordered if not x.resolved and "\n" in x.message]:
        lines.append(f"the last output of {quoting[-1].subject}:")
        lines += [f"  | {line}" for line in quoting[-1].message.split("\n")[1:]]
    return lines


class WarningFeed:
    """Picks from successive statuses the warnings that are new, repeated or newly resolved."""

    def __init__(self) -> None:
        self._shown: set[tuple[int, str, str, int, bool]] = set()

    def news(self, status: admin_pb2.GetStatusResponse | None) -> list[str]:
        """Returns a line for each. A repeated warning is shown again when its count doubles."""
        if status is None:
            return []
        current = {
            (status.claim.term, x.reason, x.subject, x.count.bit_length(), x.resolved): x
            for x in status.warnings
        }
        lines = []
        for key, warning in current.items():
            if key in self._shown:
                continue
            # A warning that came and went between two statuses still has a remedy to show.
            if warning.resolved and (*key[:-1], False) not in self._shown:
                lines.append(_warning_line(warning, in_full=True))
            lines.append(_warning_line(warning))
        self._shown = set(current)
        return lines

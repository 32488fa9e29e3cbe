"""Finds the shards that send heartbeats, but whose results come late or never."""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from statistics import fmean, median_low
from typing import Final

from decoupled_diloco.errors import Reason
from synchronizer_server.core.slowness import SlowMeter
from synchronizer_server.shards.links import Result, ShardView
from synchronizer_server.shards.session import BEATS_PER_TIMEOUT

LEAST_PATIENCE_S: Final = 5.0
LEAST_ELEMENTS_PER_S: Final = 1e6
"""A healthy shard merges, logs or loads a range many times faster than this."""

_FLATTENINGS: Final = 3
"""A result may also take this many times as long as the longest flattening so far."""

_MAX_NAMED: Final = 4


@dataclass(slots=True, eq=False)
class _Command:
    """A command to several shards. Both tables have seconds by shard."""

    asked_at: float
    owed_s: dict[int, float]
    took_s: dict[int, float] = field(default_factory=dict)


@dataclass(slots=True)
class _Timing:
    """One shard's times, as of its last heartbeat and the last round."""

    view: ShardView
    beat_at: float
    progress: tuple[int, int] = (0, 0)
    is_busy: bool = False
    busy_at_beat_s: float = 0.0
    busy_at_round_s: float = 0.0
    behind_s: float = 0.0
    meter: SlowMeter = field(default_factory=SlowMeter)


class Lateness:
    """Times the commands of one connection to the shards, and keeps its verdicts in their views.

    Only the oldest open command can stall, because later commands may be queued behind it. Its
    timer advances only when a shard's heartbeat arrives, so a pause of this process is not blamed
    on a shard.

    Shards wait for each other's norms and matrices, so one slow shard can make all of them late.
    Only the shards whose threads are busy are then blamed.

    Args:
        views: the shards.
        timeout_s: the silence after which a shard counts as lost.

    Attributes:
        largest_range: the most elements that a shard holds of one fragment.
        flattening_s: the longest time that a shard has spent on a round's matrices.
        links: the cost of waiting for results while no shard is busy.
        on_change: called when a shard may have begun or ceased to be slow or stalled.
    """

    def __init__(self, views: Sequence[ShardView], timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._clock = asyncio.get_running_loop().time
        self._shards = [_Timing(view, self._clock()) for view in views]
        self._commands: list[_Command] = []
        self.largest_range = 0
        self.flattening_s = 0.0
        self.on_change: Callable[[], None] = lambda: None
        self._idle_s = 0.0
        self.links = SlowMeter(average=fmean)  # Fragments differ widely in what shards exchange.

    @property
    def patience_s(self) -> float:
        """How long a shard may owe a result without any progress, seconds."""
        work_s = self.largest_range / LEAST_ELEMENTS_PER_S + _FLATTENINGS * self.flattening_s
        return max(LEAST_PATIENCE_S, self._timeout_s) + work_s

    @contextmanager
    def watching(self, results: Mapping[int, Result]) -> Iterator[None]:
        """Times the results of one command, by shard, while the block waits for them."""
        command = _Command(self._clock(), dict.fromkeys(results, 0.0))
        self._commands.append(command)
        for shard, result in results.items():
            result.add_done_callback(partial(self._on_result, command, shard))
        try:
            yield
        finally:
            self._commands.remove(command)
            for shard in command.owed_s:
                self._set_stalled(shard, 0.0)
        for shard, behind_s in _beyond_usual(command.took_s).items():
            self._shards[shard].behind_s += behind_s

    def _on_result(self, command: _Command, shard: int, _: Result) -> None:
        command.took_s[shard] = self._clock() - command.asked_at
        del command.owed_s[shard]
        if self._commands[:1] == [command]:
            self._set_stalled(shard, 0.0)

    def on_heartbeat(self, shard: int) -> None:
        """Notes a heartbeat, whose report the shard's view already has."""
        timing = self._shards[shard]
        view = timing.view
        beat_s = self._timeout_s / BEATS_PER_TIMEOUT
        passed_s = min(self._clock() - timing.beat_at, 2 * beat_s)
        progress = view.info.num_loaded, view.info.bytes_copied
        has_progressed = progress != timing.progress
        timing.beat_at = self._clock()
        timing.progress = progress
        timing.is_busy = view.busy_s - timing.busy_at_beat_s > beat_s / 2
        timing.busy_at_beat_s = view.busy_s
        # A shard that has not reported any work yet does not count as idle.
        if self._commands and all(x.view.busy_s and not x.is_busy for x in self._shards):
            self._idle_s += passed_s / len(self._shards)
        if self._commands and shard in (owed_s := self._commands[0].owed_s):
            owed_s[shard] = 0.0 if has_progressed else owed_s[shard] + passed_s
            is_stalled = owed_s[shard] > self.patience_s and shard in self._awaited()
            self._set_stalled(shard, owed_s[shard] if is_stalled else 0.0)

    def _awaited(self) -> list[int]:
        """Returns the shards that owe the oldest result; only the busy ones, if any is busy."""
        owing = sorted(self._commands[0].owed_s) if self._commands else []
        return [x for x in owing if self._shards[x].is_busy] or owing

    def _set_stalled(self, shard: int, seconds: float) -> None:
        view = self._shards[shard].view
        is_news = bool(seconds) != bool(view.stalled_s)
        view.stalled_s = seconds
        if is_news:
            self.on_change()

    def on_round(self, round_s: float) -> None:
        """Judges how much later or busier than the others each shard was, now that a round is over.

        Args:
            round_s: the planned time between two rounds, seconds; 0 if it is unknown.
        """
        now = self._clock()
        busy_s = {i: x.view.busy_s - x.busy_at_round_s for i, x in enumerate(self._shards)}
        for shard, busier_s in _beyond_usual(busy_s).items():
            timing = self._shards[shard]
            timing.meter.add_round(max(timing.behind_s, busier_s), round_s=round_s, now=now)
            timing.view.slowdown = timing.meter.slowdown
            timing.busy_at_round_s = timing.view.busy_s
            timing.behind_s = 0.0
        self.links.add_round(self._idle_s, round_s=round_s, now=now)
        self._idle_s = 0.0
        self.on_change()

    def describe_awaited(self) -> str:
        """Names the shards that the oldest command waits for; empty if there is none."""
        awaited = self._awaited()
        names = [f"shard {x} at {self._shards[x].view.address}" for x in awaited[:_MAX_NAMED]]
        if len(awaited) > _MAX_NAMED:
            names.append(f"{len(awaited) - _MAX_NAMED} more")
        return ", ".join(names)


def _beyond_usual(seconds: Mapping[int, float]) -> dict[int, float]:
    """Returns by how much each shard exceeds the median. A single shard counts in full."""
    usual_s = median_low(seconds.values()) if len(seconds) > 1 else 0.0
    return {shard: max(own_s - usual_s, 0.0) for shard, own_s in seconds.items()}


def shard_warnings(
    views: Sequence[ShardView], lateness: Lateness | None = None
) -> dict[tuple[Reason, str], str]:
    """Returns a message for each stalled or slow shard, by reason and subject."""
    warnings = {}
    for view in views:
        subject = f"shard {view.number}"
        if view.stalled_s:
            warnings[Reason.SHARD_STALLED, subject] = (
                f"{subject} at {view.address} answers heartbeats, but has not finished its work "
                f"for {view.stalled_s:.0f} s. Check its disk and its links, and restart it if its "
                "disk hangs"
            )
        elif view.slowdown is not None:
            warnings[Reason.SHARD_SLOW, subject] = (
                f"{subject} at {view.address} is slow: {view.slowdown}. Check its disk, its cores "
                "and its link, or move it to another machine"
            )
    if not warnings and lateness is not None and (slowdown := lateness.links.slowdown) is not None:
        warnings[Reason.SHARD_SLOW, "shards"] = (
            f"the network of the shards is slow: {slowdown}. Check their links to "
            "each other and to the leader"
        )
    return warnings

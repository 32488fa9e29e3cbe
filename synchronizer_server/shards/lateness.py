"""Finds the shards that send heartbeats, but whose results come late or never."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from statistics import median_low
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


class Lateness:
    """Times the commands of one connection to the shards, and keeps its verdicts in their views.

    Only the oldest open command can stall, because later ones may be waiting behind it. Its time
    passes with a shard's heartbeats, so a stall of this process counts against no shard.

    Args:
        views: the shards.
        timeout_s: the silence after which a shard counts as lost.

    Attributes:
        largest_range: the most elements that a shard holds of one fragment.
        flattening_s: the longest time that a shard has spent on a round's matrices.
        on_change: called when a shard may have begun or ceased to be slow or stalled.
    """

    def __init__(self, views: Sequence[ShardView], timeout_s: float) -> None:
        self._views = views
        self._timeout_s = timeout_s
        self._clock = asyncio.get_running_loop().time
        self.largest_range = 0
        self.flattening_s = 0.0
        self.on_change: Callable[[], None] = lambda: None
        self._commands: list[_Command] = []
        self._beat_at = [self._clock()] * len(views)
        self._progress = [(0, 0)] * len(views)
        self._behind_s = [0.0] * len(views)
        self._meters = [SlowMeter() for _ in views]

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
        if took_s := command.took_s:
            usual_s = median_low(took_s.values()) if len(took_s) > 1 else 0.0
            for shard, own_s in took_s.items():
                self._behind_s[shard] += max(own_s - usual_s, 0.0)

    def _on_result(self, command: _Command, shard: int, _: Result) -> None:
        command.took_s[shard] = self._clock() - command.asked_at
        del command.owed_s[shard]
        if self._commands[:1] == [command]:
            self._set_stalled(shard, 0.0)

    def on_heartbeat(self, shard: int) -> None:
        """Notes a heartbeat, whose report the shard's view already has."""
        now = self._clock()
        passed_s = min(now - self._beat_at[shard], 2 * self._timeout_s / BEATS_PER_TIMEOUT)
        self._beat_at[shard] = now
        info = self._views[shard].info
        before = self._progress[shard]
        self._progress[shard] = info.num_loaded, info.bytes_copied
        if self._commands and shard in (owed_s := self._commands[0].owed_s):
            owed_s[shard] = owed_s[shard] + passed_s if self._progress[shard] == before else 0.0
            self._set_stalled(shard, owed_s[shard] if owed_s[shard] > self.patience_s else 0.0)

    def _set_stalled(self, shard: int, seconds: float) -> None:
        view = self._views[shard]
        is_news = bool(seconds) != bool(view.stalled_s)
        view.stalled_s = seconds
        if is_news:
            self.on_change()

    def on_round(self, round_s: float) -> None:
        """Judges how far each shard was behind the others in a round that is now committed.

        Args:
            round_s: the planned time between two rounds, seconds; 0 if it is unknown.
        """
        now = self._clock()
        for view, meter, behind_s in zip(self._views, self._meters, self._behind_s, strict=True):
            meter.add_round(behind_s, round_s=round_s, now=now)
            view.slowdown = meter.slowdown
        self._behind_s = [0.0] * len(self._views)
        self.on_change()

    def describe_awaited(self) -> str:
        """Names the shards that owe the oldest result; empty if none does."""
        owing = sorted(self._commands[0].owed_s) if self._commands else []
        names = [f"shard {x} at {self._views[x].address}" for x in owing[:_MAX_NAMED]]
        if len(owing) > _MAX_NAMED:
            names.append(f"{len(owing) - _MAX_NAMED} more")
        return ", ".join(names)


def shard_warnings(views: Sequence[ShardView]) -> dict[tuple[Reason, str], str]:
    """Returns a message for each stalled or slow shard, by reason and subject."""
    warnings = {}
    for view in views:
        subject = f"shard {view.number}"
        if view.stalled_s:
            warnings[Reason.SHARD_STALLED, subject] = (
                f"{subject} at {view.address} answers heartbeats, but has not finished its work "
                f"for {view.stalled_s:.0f} s. Its disk probably hangs; repair that, and restart "
                "the shard"
            )
        elif view.slowdown is not None:
            warnings[Reason.SHARD_SLOW, subject] = (
                f"{subject} at {view.address} is slow: {view.slowdown}. Check its disk, its cores "
                "and its link, or move it to another machine"
            )
    return warnings

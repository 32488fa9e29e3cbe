"""Blocks: totals of consecutive records of one kind, which grow wider as a run gets longer."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, Self

from decoupled_diloco.telemetry.records import Evaluation, Round, RoundData, SiteTotals, Step

MAX_BLOCKS: Final = 512
"""Blocks of one kind in a summary, besides one for each process start or term."""


@dataclass(slots=True, kw_only=True)
class StepBlock:
    """Consecutive inner steps of one process run.

    Attributes:
        count: number of steps.
        process_run: see `Step`.
        time: unix time at the end of the last step.
        global_step: that of the last step.
        num_tokens: sum over the steps.
        step_s: sum over the steps, seconds.
        overhead_s: sum over the steps, seconds.
        num_losses: steps that have a finite loss.
        loss_sum: sum of those losses.
        rates: the lowest and the highest learning rate, the earlier first; empty if unknown.
    """

    count: int = 0
    process_run: int = 0
    time: float = 0.0
    global_step: int
    num_tokens: int
    step_s: float = 0.0
    overhead_s: float = 0.0
    num_losses: int = 0
    loss_sum: float = 0.0
    rates: list[float] = field(default_factory=list)

    @classmethod
    def of(cls, step: Step) -> Self:
        """Returns the block of one step."""
        has_loss = math.isfinite(step.loss)
        return cls(
            count=1,
            process_run=step.process_run,
            time=step.time,
            global_step=step.global_step,
            num_tokens=step.num_tokens,
            step_s=step.step_s,
            overhead_s=step.overhead_s,
            num_losses=int(has_loss),
            loss_sum=step.loss if has_loss else 0.0,
            rates=[] if step.learning_rate is None else [step.learning_rate],
        )

    def absorb(self, later: Self) -> bool:
        """Adds the next block, unless the process restarted between them."""
        if later.process_run != self.process_run:
            return False
        self.count += later.count
        self.time = later.time
        self.global_step = later.global_step
        self.num_tokens += later.num_tokens
        self.step_s += later.step_s
        self.overhead_s += later.overhead_s
        self.num_losses += later.num_losses
        self.loss_sum += later.loss_sum
        if rates := self.rates + later.rates:
            self.rates = sorted({min(rates), max(rates)}, key=rates.index)
        return True


@dataclass(slots=True, kw_only=True)
class RoundBlock:
    """Consecutive committed rounds of one term.

    Attributes:
        count: number of rounds.
        term: their term.
        first_time: unix time of the first commit.
        time: unix time of the last commit.
        first_step: global step of the first round.
        global_step: global step of the last round.
        tokens: tokens of all contributions.
        num_live: live learners, summed over the rounds; each contributor counts as live.
        h_sum: measured H, summed over the contributions that have one.
        h_count: number of those contributions.
        contributions: rounds by the learner that contributed to them.
        by_contributors: rounds by their number of contributors.
        bytes_up: that of the last round, which counts from the beginning of the term.
        bytes_down: likewise.
        sites: likewise.
        data: the counters of the last round, with the ranges of all; None where shards are fixed.
    """

    count: int
    term: int
    first_time: float
    time: float
    first_step: int
    global_step: int
    tokens: int
    num_live: int
    h_sum: float
    h_count: int
    contributions: Counter[str]
    by_contributors: Counter[int]
    bytes_up: int
    bytes_down: int
    sites: Mapping[str, SiteTotals] = field(default_factory=dict)
    data: RoundData | None

    @classmethod
    def of(cls, entry: Round) -> Self:
        """Returns the block of one round."""
        num_contributors = len(entry.contributors)
        return cls(
            count=1,
            term=entry.term,
            first_time=entry.time,
            time=entry.time,
            first_step=entry.global_step,
            global_step=entry.global_step,
            tokens=entry.tokens,
            num_live=len({*entry.live, *entry.contributors}),
            h_sum=(entry.measured_h or 0.0) * num_contributors,
            h_count=0 if entry.measured_h is None else num_contributors,
            contributions=Counter(entry.contributors),
            by_contributors=Counter([num_contributors]),
            bytes_up=entry.bytes_up,
            bytes_down=entry.bytes_down,
            sites=entry.sites,
            data=entry.data,
        )

    def absorb(self, later: Self) -> bool:
        """Adds the next block, unless it belongs to another term or repeats a global step."""
        if later.term != self.term or later.first_step <= self.global_step:
            return False
        self.count += later.count
        self.time = later.time
        self.global_step = later.global_step
        self.tokens += later.tokens
        self.num_live += later.num_live
        self.h_sum += later.h_sum
        self.h_count += later.h_count
        self.contributions.update(later.contributions)
        self.by_contributors.update(later.by_contributors)
        self.bytes_up = later.bytes_up
        self.bytes_down = later.bytes_down
        self.sites = later.sites
        if self.data is None or later.data is None:
            self.data = self.data or later.data
        else:
            self.data = replace(
                later.data,
                ranges=_joined(self.data.ranges + later.data.ranges),
                set_aside=_joined(self.data.set_aside + later.data.set_aside),
                unaccounted_before=max(self.data.unaccounted, later.data.unaccounted),
            )
        return True

    def until(self, global_step: int) -> Self:
        """Returns the rounds up to a global step. A part of a block gets its share of the sums."""
        if global_step >= self.global_step:
            return self
        share = (global_step + 1 - self.first_step) / (self.global_step + 1 - self.first_step)
        h_count = round(self.h_count * share)
        return replace(
            self,
            count=round(self.count * share),
            global_step=global_step,
            tokens=round(self.tokens * share),
            num_live=round(self.num_live * share),
            h_sum=self.h_sum * h_count / max(self.h_count, 1),
            h_count=h_count,
            contributions=Counter({k: round(n * share) for k, n in self.contributions.items()}),
            by_contributors=Counter({k: round(n * share) for k, n in self.by_contributors.items()}),
            data=None,
        )


@dataclass(slots=True, kw_only=True)
class EvaluationBlock:
    """The first and the last of ``count`` consecutive evaluations."""

    count: int
    first: Evaluation
    last: Evaluation

    @classmethod
    def of(cls, evaluation: Evaluation) -> Self:
        """Returns the block of one evaluation."""
        return cls(count=1, first=evaluation, last=evaluation)

    def absorb(self, later: Self) -> bool:
        """Adds the next block."""
        self.count += later.count
        self.last = later.last
        return True


def condensed[Block: (StepBlock, RoundBlock, EvaluationBlock)](blocks: list[Block]) -> list[Block]:
    """Joins neighbours, in place, up to the power of two that leaves about `MAX_BLOCKS` blocks."""
    width = 1 << (max(sum(block.count for block in blocks) - 1, 0) // MAX_BLOCKS).bit_length()
    joined = blocks[:1]
    for block in blocks[1:]:
        if joined[-1].count + block.count > width or not joined[-1].absorb(block):
            joined.append(block)
    return joined


def _joined(ranges: Iterable[tuple[int, int, int]]) -> tuple[tuple[int, int, int], ...]:
    """Joins ranges that touch. Those that overlap stay apart, so that they can be counted."""
    joined: list[tuple[int, int, int]] = []
    for epoch, start, stop in sorted(ranges):
        if joined and (joined[-1][0], joined[-1][2]) == (epoch, start):
            joined[-1] = (epoch, joined[-1][1], stop)
        else:
            joined.append((epoch, start, stop))
    return tuple(joined)

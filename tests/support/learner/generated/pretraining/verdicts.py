"""Judges a generated fleet by its final model, and by the samples of the steps that this holds."""

import itertools
import math
from collections import Counter
from typing import NamedTuple

from decoupled_diloco.settings import RunSettings
from tests.support.learner.generated.pretraining.recipes import LAST_RATE, SOURCE_STRIDE, SOURCES
from tests.support.learner.generated.rounds import ROUND_STEPS, SYNC_STEPS
from tests.support.learner.generated.verdicts import FAILED, RIGHT, WRONG, Verdict

_SYNC_ROUNDS = SYNC_STEPS // ROUND_STEPS
_FALSE_ALARMS = {
    "DATA_NOT_RESUMED",
    "DATA_REPLAYED",
    "DATA_SET_ASIDE",
    "SCHEDULE_NOT_FITTED",
    "STAGES_NOT_FITTED",
}


class Step(NamedTuple):
    """One step of one rank.

    Attributes:
        progress: as its script saw it.
        true_progress: the share of the budget that all scripts had trained.
        is_merged: whether the final model holds it.
        published_progress: that share at the newest round which the script must have applied.
        is_discarded: whether a restore has gone back behind it.
        is_skipped: whether that restore had to skip its samples.
        may_be_skipped: true also next to the snapshot, and after the last discarded round.
    """

    site: str
    samples: list[int]
    rate: float
    progress: float
    true_progress: float
    is_merged: bool
    local_step: int = 0
    published_progress: float = 1.0
    is_discarded: bool = False
    is_skipped: bool = False
    may_be_skipped: bool = False


def judge(recipe, trace):
    """No warning excuses a difference."""
    warnings = sorted({x["reason"] for x in trace["warnings"]})
    if trace["error"] or not trace["models"]:
        return Verdict(FAILED, [trace["error"][:300] or "no site has a final model"], warnings)
    marks = [any(weights) for weights in zip(*trace["models"][0], strict=True)]
    steps = [Step(**x, is_merged=marks[mark]) for mark, x in enumerate(trace["steps"])]
    differences = [
        *_model_differences(recipe, steps, trace["models"]),
        *_schedule_differences(recipe, steps),
        *_share_differences(recipe, steps),
        *_epoch_differences(recipe, steps),
        *(f"a false alarm, {x}" for x in warnings if _is_false_alarm(recipe, x)),
    ]
    if len({x.seed for x in recipe.sites}) > 1 and "SEED_DIFFERS" not in warnings:
        differences.append("no site is told that its seed does not count")
    return Verdict(WRONG if differences else RIGHT, differences, warnings)


def _is_false_alarm(recipe, reason):
    """A site that restarts into a stage of other unnamed data is rightly told that it is new."""
    may_be_new = recipe.data_mode == "shards" and recipe.data == "two unnamed" and recipe.events
    return reason in _FALSE_ALARMS and not (reason == "DATA_NOT_RESUMED" and may_be_new)


def _count_sync_samples(recipe):
    """Returns the samples that the fleet trains in one sync, at its largest."""
    num_added = sum(x.kind == "site joins" for x in recipe.events)
    added = num_added * ROUND_STEPS * recipe.batch_size * recipe.accumulates
    return _SYNC_ROUNDS * (recipe.round_samples + added)


def _count_faults(recipe):
    return sum(x.kind != "site joins" for x in recipe.events)


def _model_differences(recipe, steps, models):
    if any(x != models[0] for x in models):
        yield "the ranks end with different models"
    if any(any(row[len(steps) :]) for row in models[0]):
        yield "the model holds steps that were never taken"
    if count := sum(x.is_merged and x.is_discarded for x in steps):
        yield f"the model holds {count} discarded steps"
    sync = _count_sync_samples(recipe)
    merged = sum(len(x.samples) for x in steps if x.is_merged)
    # Rounds that have outgrown the average sync count as a backlog, which gets one more sync.
    has_grown = any(x.kind == "site joins" for x in recipe.events)
    most = (1 + has_grown) * sync
    if not -_count_faults(recipe) * sync <= merged - recipe.total_tokens <= most:
        yield f"the model holds {merged} samples of a budget of {recipe.total_tokens}"


def _schedule_differences(recipe, steps):
    """A rate may be off by one sync. It also holds while nothing can be merged."""
    sync = _count_sync_samples(recipe) / recipe.total_tokens
    for mark, step in enumerate(steps):
        found = (1 - step.rate) / (1 - LAST_RATE)
        planned = min(step.true_progress, 1)
        earliest = min(planned - sync, step.published_progress)
        if step.is_merged and not earliest - 0.01 <= found <= planned + sync + 0.01:
            yield f"the rate of step {mark} is that of progress {found:.3f}, not {planned:.3f}"
            return


def _share_differences(recipe, steps):
    """Workers and trainers fetch batches ahead, so the steps after a change do not count."""
    lag = recipe.batches_ahead
    counts = {start: Counter() for start in recipe.stages}
    num_ranks = {x.name: x.num_ranks for x in recipe.sites}
    stages_by_site = {}
    for step in steps:
        stages = stages_by_site.setdefault(step.site, [])
        stages.append(max(x for x in counts if x <= step.progress))
        if step.is_merged and len(set(stages[-1 - lag * num_ranks.get(step.site, 1) :])) == 1:
            counts[stages[-1]].update(SOURCES[x // SOURCE_STRIDE] for x in step.samples)
    for start, weights in recipe.stages.items():
        for name in SOURCES:
            share = counts[start][name] / max(counts[start].total(), 1)
            if abs(share - weights.get(name, 0)) > 0.01:
                yield f"{name} has a share of {share:.1%} from progress {start}"


def _epoch_differences(recipe, steps):
    """With leases the fleet passes over a source together, and otherwise each site by itself."""
    for name, length in recipe.lengths.items():
        index = SOURCES.index(name)
        own = [
            x._replace(samples=[n for n in x.samples if n // SOURCE_STRIDE == index]) for x in steps
        ]
        if recipe.data_mode == "leases":
            yield from _Passes(recipe, name, length, own).list_differences()
            continue
        readers = Counter()
        for site in recipe.sites:
            part = [x for x in own if x.site == site.name]
            readers.update({n for x in part for n in x.samples})
            yield from _Passes(recipe, name, length // len(recipe.sites), part).list_differences()
        if max(readers.values(), default=0) > 1:
            yield f"two shards overlap in {name}"


def _find_voided_samples(steps):
    """Returns the samples of the unmerged steps that follow a restore."""
    later = itertools.dropwhile(lambda x: not x.is_discarded, steps)
    return {n for x in later if not (x.is_merged or x.is_discarded) for n in x.samples}


class _Passes:
    """Checks the steps that have read one source, or one shard of it."""

    def __init__(self, recipe, name, length, steps):
        self._name = name
        self._length = length
        self._steps = steps
        self._is_leased = recipe.data_mode == "leases"
        weight = max(x.get(name, 0) for x in recipe.stages.values())
        sync = math.ceil(weight * _count_sync_samples(recipe))
        self._most_repeated = _count_faults(recipe) * sync
        self._most_late = sync
        """The samples of an epoch that may still wait in leases when the next one begins."""
        self._most_reserved = 0.0
        """At progress 0, the samples that other sites may hold for an outage. In a leased mixture,
        that reserve is a quarter of the rest of the run, whatever is left of the epoch."""
        is_blended = "unnamed" not in recipe.data or recipe.grows
        if self._is_leased and is_blended and len({x.site for x in steps}) > 1:
            self._most_reserved = weight * recipe.total_tokens / 4
        self._most_queued = 0
        """A failed site's samples that wait behind another's reserve, which may last for all of the
        next epoch, or until the source's stage has ended."""
        if self._is_leased:
            self._most_queued = self._most_repeated * (len({x.site for x in steps}) > 1)
        self._voided = set()
        """After a live restore, a learner discards the steps that it takes until the snapshot's
        optimizer state has loaded. Their samples then wait behind its own reserve."""
        if any(x.kind == "live restore" for x in recipe.events):
            self._voided = _find_voided_samples(steps)
        if self._is_leased and "unnamed" in recipe.data:
            self._most_late += 2 * len(recipe.sites) * RunSettings().data_lease_length

    def list_differences(self):
        return [*self._find_repeats(), *self._find_gaps()]

    def _is_used_up(self, step):
        """Whether its samples need not come again. A fixed shard returns no unmerged ones."""
        return step.is_merged or step.may_be_skipped or not (self._is_leased or step.is_discarded)

    def _find_repeats(self):
        used = set()
        merged = set()
        skipped = set()
        num_repeated = 0
        for mark, step in enumerate(self._steps):
            used.update(step.samples if self._is_used_up(step) else ())
            if step.is_skipped:
                skipped.update(step.samples)
            if not step.is_merged:
                continue
            num_repeated += len(step.samples) - len(set(step.samples) - merged)
            merged.update(step.samples)
            num_left = self._length - len(used)
            where = f"of {self._name} by step {mark}, while {num_left} are untrained"
            most_waiting = self._most_late + self._most_reserved * max(1 - step.true_progress, 0)
            if num_repeated > self._most_repeated and num_left > most_waiting:
                yield f"{num_repeated} repeated samples {where}"
                return
            is_early = num_left > self._most_late + self._most_repeated
            if is_early and (returned := skipped.intersection(step.samples)):
                yield f"{len(returned)} skipped samples return {where}"
                return

    def _find_gaps(self):
        """Every epoch that is surely over must have had every sample."""
        num_sure = sum(len(x.samples) for x in self._steps if x.is_merged or x.is_skipped)
        num_epochs = (num_sure - self._most_repeated - self._most_late) // self._length
        counts = Counter(n for x in self._steps if self._is_used_up(x) for n in x.samples)
        for epoch in range(1, num_epochs + 1):
            num_missing = self._length - sum(count >= epoch for count in counts.values())
            num_voided = sum(counts[n] < epoch for n in self._voided)
            most_queued = max(self._most_queued, min(num_voided, self._most_repeated))
            if num_missing > (most_queued if epoch == num_epochs else 0):
                yield f"{num_missing} samples of {self._name} miss one of {epoch} epochs"

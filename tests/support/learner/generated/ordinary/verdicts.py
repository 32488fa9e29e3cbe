"""Judges a fleet of ordinary scripts by the run's final model, which shows the steps that it holds.

A sample is *merged* once for each of its steps that any fragment of that model holds. No warning
excuses a difference.
"""

import itertools
import math
import re
from collections import Counter
from typing import NamedTuple

from decoupled_diloco.settings import RunSettings
from tests.support.learner.generated.ordinary.recipes import (
    NUM_ROUNDS,
    SCHEDULE_STEPS,
    SHUFFLED,
    SOURCE_STRIDE,
    STREAMS,
    WHOLE_BATCHES,
    group_rows,
)
from tests.support.learner.generated.pretraining.recipes import LAST_RATE
from tests.support.learner.generated.rounds import ROUND_STEPS, SYNC_STEPS
from tests.support.learner.generated.verdicts import FAILED, RIGHT, STOPPED, WRONG, Verdict

MOST_UNMERGED = 0.01
"""The share of the samples that faults may keep out of the model. Without faults, it is 0."""

_NUM_FRAGMENTS = SYNC_STEPS // ROUND_STEPS
_FALSE_ALARMS = re.compile("DATA_|SCHEDULE_|SAME_BATCHES|LEASES_|SEED_|SHARDS_|TRAINER_")
_REFUSAL = re.compile(r"site (\w): UsageError: .*[;.] \w")
"""An error of the library with a second clause, which is where it names the remedy."""


class Step(NamedTuple):
    """One step of one rank.

    Attributes:
        process: differs for each start of a site.
        round: the turns of the fleet before it.
        global_step: the newest published round at that time.
        epoch: the counter of the script's own loop.
        has_state: whether its optimizer had any state.
        is_void: whether its batch was a stand-in for an empty call, which must leave no trace.
        num_fragments: the fragments of the final model that hold it.
    """

    site: str
    batches: list[list[int]]
    rate: float
    num_fragments: int
    process: int = 0
    rank: int = 0
    round: int = 0
    global_step: int = 0
    local_step: int = 0
    epoch: int = 0
    has_state: bool = True
    is_void: bool = False

    @property
    def samples(self):
        return [sample for batch in self.batches for sample in batch]

    @property
    def position(self):
        """The step of the schedule that has this rate."""
        return round((1 - self.rate) / (1 - LAST_RATE) * SCHEDULE_STEPS, 3)


def judge(recipe, trace):
    warnings = sorted({warning["reason"] for warning in trace["warnings"]})
    if error := trace["error"] or ("" if trace["endings"] else "no site has a final model"):
        return Verdict(
            STOPPED if _is_right_stop(recipe, trace) else FAILED, [error[:400]], warnings
        )
    run = _Run(recipe, trace)
    differences = [
        *run.check_models(),
        *run.check_length(),
        *run.check_passes(),
        *run.check_batches(),
        *run.check_rates(),
        *run.check_optimizer_state(),
        *(f"a false alarm, {reason}" for reason in warnings if _FALSE_ALARMS.match(reason)),
    ]
    return Verdict(WRONG if differences else RIGHT, differences, warnings, run.figures)


def _is_right_stop(recipe, trace):
    """Whether a script without a right choice was refused within its first sync."""
    if not (recipe.may_stop and (refusal := _REFUSAL.match(trace["error"]))):
        return False
    own = [step for step in trace["steps"] if step["site"] == refusal[1] and not step.get("rank")]
    return len(own) <= SYNC_STEPS


class _Run:
    """Checks one trace. Each check yields the differences that it finds.

    Attributes:
        figures: after `check_passes`, the worst values by name.
    """

    def __init__(self, recipe, trace):
        self._recipe = recipe
        self._endings = trace["endings"]
        self._model = trace["published"] or self._endings[0]["model"]
        marks = zip(*self._model[:_NUM_FRAGMENTS], strict=True)
        self._holders = [sum(map(bool, weights)) for weights in marks]
        self._taken = [
            Step(**facts, num_fragments=count)
            for facts, count in zip(trace["steps"], self._holders, strict=False)
        ]
        self._steps = [step for step in self._taken if not step.is_void]
        self._faults = [
            fault | {"mark": sum(not step.is_void for step in self._taken[: fault["mark"]])}
            for fault in trace["faults"]
        ]
        self._merged = [step for step in self._steps if step.num_fragments]
        self._num_ranks = {site.name: site.num_ranks for site in recipe.sites}
        self._num_ranks |= {
            step.site: 1 for step in self._taken if step.site not in self._num_ranks
        }
        self._sync = self._count_sync_samples(self._num_ranks)
        self._most_repeated = sum(
            self._count_sync_samples(fault["sites"]) for fault in self._faults
        )
        self.figures = {}

    def _count_sync_samples(self, names):
        num_ranks = sum(self._num_ranks.get(name, 1) for name in names)
        return SYNC_STEPS * num_ranks * self._recipe.step_samples

    # -- the model ---------------------------------------------------------------------------------

    def check_models(self):
        gone = {fault["sites"][0] for fault in self._faults if fault["kind"].startswith("site")}
        ended = Counter(ending["site"] for ending in self._endings)
        for name, num_ranks in self._num_ranks.items():
            if name not in gone and ended[name] < num_ranks:
                yield f"site {name} has no final model"
        for name in ended:
            models = [ending["model"] for ending in self._endings if ending["site"] == name]
            if any(model[:_NUM_FRAGMENTS] != self._model[:_NUM_FRAGMENTS] for model in models):
                yield f"site {name} ends with other weights than the run"
            elif any(model != self._model for model in models):
                yield f"site {name} ends with other statistics than the run"
        if any(step.is_void and step.num_fragments for step in self._taken):
            yield "the model holds a step on a stand-in"
        if any(self._holders[len(self._taken) :]):
            yield "the model holds steps that were never taken"

    def check_length(self):
        recipe = self._recipe
        if recipe.length == "script":
            # The last sync leaves no step out of any fragment, unless a fault has cut it off.
            partial = [step for step in self._steps if step.num_fragments < _NUM_FRAGMENTS]
            if len(partial) * recipe.step_samples > self._most_repeated:
                yield f"{len(partial)} steps are missing from a fragment"
        if recipe.needs_extras and recipe.loop == "step limit":
            # A trainer's limit counts the steps of all sites that share its data.
            planned = NUM_ROUNDS * ROUND_STEPS * len(self._list_sources())
            if not 0 <= (len(self._merged) - planned) * recipe.step_samples <= self._most_repeated:
                yield f"the model holds {len(self._merged)} steps instead of {planned}"
        if recipe.length == "tokens":
            merged = self._count_tokens(self._merged)
            has_grown = len(self._num_ranks) > len(recipe.sites)  # That counts as a backlog.
            most = (1 + has_grown) * self._sync
            if not -self._most_repeated <= merged - recipe.total_samples <= most:
                yield f"the model holds {merged} tokens of a budget of {recipe.total_samples}"

    def _count_tokens(self, steps):
        if self._recipe.needs_extras:
            return sum(len(step.samples) for step in steps)
        return len(steps) * self._recipe.step_samples

    # -- the data ----------------------------------------------------------------------------------

    def _list_sources(self):
        stages = range(self._recipe.num_stages)
        rows = {self._recipe.list_rows(name, stage) for name in self._num_ranks for stage in stages}
        return sorted(rows, key=min)

    def check_passes(self):
        sources = self._list_sources()
        trained = {sample for step in self._steps for sample in step.samples}
        if foreign := trained.difference(*sources):
            yield f"{len(foreign)} samples are trained that no loader yields"
        num_repeated = 0
        for rows in sources:
            steps = [[n for n in step.samples if n in rows] for step in self._merged]
            num_repeated += self._count_repeats(rows, steps)
            yield from self._check_gaps(rows, Counter(itertools.chain(*steps)))
        num_repeated = max(num_repeated, self._count_repeats_within_epochs())
        if num_repeated > self._most_repeated:
            yield f"{num_repeated} samples are repeated, and {self._most_repeated} may be"
        if self._faults:
            self.figures["repeated, in syncs per fault"] = num_repeated / self._most_repeated

    @property
    def _most_late(self):
        """The samples of a pass that other sites may hold when one site begins the next."""
        num_others = len(self._num_ranks) - 1 if self._recipe.data == "common" else 0
        return self._sync + num_others * RunSettings().data_lease_length

    @property
    def _padding(self):
        """The samples that a `DistributedSampler` adds to a pass, so that ranks end together."""
        is_padded = self._recipe.loader == "distributed" or max(self._num_ranks.values()) > 1
        return (sum(self._num_ranks.values()) - 1) * is_padded

    def _count_dropped(self):
        """Returns the most samples that ``drop_last`` takes from a pass."""
        recipe = self._recipe
        ranks = self._num_ranks.values()
        num_batches = sum(ranks) if recipe.data == "divided" else max(ranks)
        if "stream" in recipe.loader:  # Each worker has a last batch.
            num_batches *= max(recipe.num_workers, 1)
        return (num_batches * recipe.batch_size - 1) * recipe.drops_last

    def _count_repeats(self, rows, steps):
        """Returns the most samples that were ever merged before their pass could have begun."""
        recipe = self._recipe
        if recipe.data == "divided" and not recipe.makes_whole_passes:
            # Each site passes over its own part, at its own speed.
            num_parts = len(recipe.sites)
            parts = [
                [
                    samples
                    for samples, step in zip(steps, self._merged, strict=True)
                    if step.site == name
                ]
                for name in self._num_ranks
            ]
            return sum(self._count_early(len(rows) // num_parts, part, math.inf) for part in parts)
        most_passes = recipe.epochs if recipe.makes_whole_passes else math.inf
        is_even = recipe.data != "divided"
        return self._count_early(
            len(rows), steps if is_even else [[*itertools.chain(*steps)]], most_passes
        )

    def _count_early(self, length, steps, most_passes):
        counts = Counter()
        at_least = Counter()
        """By a count, the samples that have reached it."""
        worst = 0
        per_pass = length - self._count_dropped()
        for samples in steps:
            for sample in samples:
                counts[sample] += 1
                at_least[counts[sample]] += 1
            num_begun = math.ceil((at_least.total() + self._most_late) / per_pass)
            num_begun = min(num_begun, most_passes)
            num_early = sum(number for count, number in at_least.items() if count > num_begun)
            worst = max(worst, num_early - num_begun * self._padding)
        return worst

    def _count_repeats_within_epochs(self):
        """Each turn of a script's own loop is one pass. An odd batch waits for the next turn."""
        recipe = self._recipe
        if not (recipe.makes_whole_passes and recipe.loop == "epoch loop"):
            return 0
        counts = Counter((step.epoch, n) for step in self._merged for n in step.batches[-1])
        return counts.total() - len(counts) - recipe.epochs * self._padding

    def _check_gaps(self, rows, counts):
        recipe = self._recipe
        num_passes = recipe.epochs
        if not recipe.makes_whole_passes:
            num_sure = counts.total() - self._most_repeated - self._most_late
            num_passes = max(num_sure // len(rows), 0)
            if recipe.data == "divided":
                num_passes = self._count_passes_of_slowest(len(rows) / len(recipe.sites))
        # The script itself takes no step for an odd batch at its end.
        counts.update(n for ending in self._endings for n in ending["unstepped"])
        num_missing = sum(max(num_passes - counts[sample], 0) for sample in rows)
        num_missing -= num_passes * self._count_dropped()
        share = max(num_missing, 0) / max(num_passes * len(rows), 1)
        name = "never merged, in percent"
        self.figures[name] = max(self.figures.get(name, 0), 100 * share)
        if share > MOST_UNMERGED * bool(self._faults):
            where = f"data set {rows[0] // SOURCE_STRIDE} in {num_passes} passes"
            yield f"{num_missing} samples ({share:.1%}) of {where} are never merged"

    def _count_passes_of_slowest(self, part_length):
        totals = Counter()
        for step in self._merged:
            totals[step.site] += len(step.samples)
        num_sure = min(totals.values()) - self._most_repeated - self._most_late
        return max(int(num_sure // part_length), 0)

    def check_batches(self):
        """The library must keep the loader's batches and its kind of order."""
        recipe = self._recipe
        batches = [tuple(batch) for step in self._merged for batch in step.batches]
        if recipe.loader in WHOLE_BATCHES:
            if broken := set(batches) - self._list_whole_batches():
                yield f"{len(broken)} batches are not the script's"
            return
        sizes = Counter(map(len, batches))
        if max(sizes, default=0) > recipe.batch_size:
            yield f"a batch has {max(sizes)} samples"
        num_ends = math.ceil(2 * recipe.epochs) * recipe.num_stages + len(self._faults)
        most_short = num_ends * sum(self._num_ranks.values()) * max(recipe.num_workers, 1)
        if (num_short := len(batches) - sizes[recipe.batch_size]) > most_short * (
            not recipe.drops_last
        ):
            yield f"{num_short} batches are short"
        if recipe.loader in SHUFFLED:
            gaps = [abs(a - b) for batch in batches for a, b in itertools.pairwise(batch)]
            if sum(gap <= 4 for gap in gaps) > len(gaps) / 4:
                yield "the samples are not shuffled"
            num_again = len(batches) - len(set(batches))
            if num_again * recipe.batch_size > self._most_repeated + self._sync:
                yield f"{num_again} batches return in a later pass, so it is not shuffled anew"

    def _list_whole_batches(self):
        count = len(self._recipe.sites) if self._recipe.data == "divided" else 1
        parts = [rows[index::count] for rows in self._list_sources() for index in range(count)]
        return {
            tuple(part[index] for index in batch)
            for part in parts
            for batch in group_rows(self._recipe, len(part))
        }

    # -- the schedule and the optimizer ------------------------------------------------------------

    def check_rates(self):
        recipe = self._recipe
        follows_run = recipe.schedule in ("handed", "by progress")
        is_stretched = follows_run or (recipe.needs_extras and recipe.schedule == "own")
        sync = SCHEDULE_STEPS * self._sync / recipe.total_samples if is_stretched else SYNC_STEPS
        furthest = {}
        for mark, step in enumerate(self._steps):
            # A site that joins later must not bring back a rate that all others have left behind.
            before = furthest.get(step.site, min(furthest.values(), default=0))
            if step.position < before - sync:
                yield f"the rate returns from step {before} of its schedule to {step.position}"
                return
            first, last = self._find_planned_positions(mark, sync) or (0, SCHEDULE_STEPS)
            if not first <= step.position <= last:
                yield f"the rate of step {mark} is at {step.position}, not from {first} to {last}"
                return
            furthest[step.site] = max(step.position, furthest.get(step.site, 0))

    def _find_planned_positions(self, mark, sync):
        """Returns the first and last position that a step may have; None if a trainer decides."""
        recipe = self._recipe
        step = self._steps[mark]
        num_faults = sum(fault["mark"] <= mark for fault in self._faults)
        if recipe.schedule in ("constant", "by epoch"):
            return (step.epoch * (recipe.schedule == "by epoch"),) * 2
        if recipe.schedule == "own":
            if recipe.needs_extras:
                return None
            own = [x for x in self._steps[: mark + 1] if (x.site, x.rank) == (step.site, step.rank)]
            is_added = step.site not in {site.name for site in recipe.sites}
            planned = len(own) - 1 + own[0].position * is_added
            first = last = min(planned, recipe.schedule_steps)
            # A stream may be endless, so its schedule is taken as one for a limit of steps.
            is_paced = recipe.data == "common" and recipe.loader not in STREAMS
            if recipe.makes_whole_passes and is_paced:
                first, last = (max(planned, x) for x in self._find_fleet_steps(mark))
                sync = self._sync / (recipe.step_samples * self._num_ranks[step.site])
            return first - num_faults * sync, last + num_faults * sync
        progress = {
            "script": self._count_tokens([x for x in self._steps[:mark] if x.num_fragments])
            / self._count_tokens(self._merged),
            "tokens": self._count_tokens(self._steps[:mark]) / recipe.total_samples,
            "rounds": step.global_step / NUM_ROUNDS,
        }[recipe.length]
        margin = (1 + num_faults) * sync + 0.01 * SCHEDULE_STEPS
        planned = min(progress, 1) * SCHEDULE_STEPS
        return round(planned - margin, 1), round(planned + margin, 1)

    def _find_fleet_steps(self, mark):
        """Returns the steps that a site would have taken alone, a sync ago and now."""
        step = self._steps[mark]
        size = self._recipe.step_samples * self._num_ranks[step.site]
        earlier = [x for x in self._steps[:mark] if x.round < step.round - _NUM_FRAGMENTS]
        first, last = (self._count_share(steps) / size for steps in (earlier, self._steps[:mark]))
        return math.floor(first), math.ceil(last)

    def _count_share(self, steps):
        """Returns their samples. A script's own batches count as whole ones."""
        batches = [batch for step in steps for batch in step.batches]
        is_whole = self._recipe.loader in WHOLE_BATCHES
        return len(batches) * self._recipe.batch_size if is_whole else sum(map(len, batches))

    def check_optimizer_state(self):
        """A site that starts while a peer trains on gets that peer's state."""
        first_processes = {step.process for step in self._steps if not step.round}
        seen = set(first_processes)
        for mark, step in enumerate(self._steps):
            if step.process in seen:
                continue
            seen.add(step.process)
            donors = {x.process for x in self._steps[:mark] if x.site != step.site}
            donors &= {x.process for x in self._steps[mark:] if x.round > step.round + 1}
            if donors & first_processes and not step.has_state:
                yield f"site {step.site} starts with a fresh optimizer beside a trained peer"

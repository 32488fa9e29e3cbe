"""A learner's bookkeeping: counters, versions, copies, pulls and reports."""

from collections.abc import Container, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

from decoupled_diloco.errors import Reason
from decoupled_diloco.values.counts import MOST_STEPS
from decoupled_diloco.values.data_sources import LeasePlaces
from decoupled_diloco.values.frequent import frequent
from decoupled_diloco.values.versions import Version
from learner_client.core.counters import Counters, Totals
from learner_client.core.reports import StepReport, merge_reports


class PendingUpdates[T]:
    """Updates in order of arrival, at most one per fragment.

    An update holds its whole fragment, so a newer one replaces the older one and moves to the
    end. This bounds memory however long a step takes.
    """

    def __init__(self) -> None:
        self._items: dict[int, T] = {}

    def __len__(self) -> int:
        return len(self._items)

    def offer(self, fragment: int, item: T) -> None:
        """Adds an update of ``fragment``."""
        self._items.pop(fragment, None)
        self._items[fragment] = item

    def take(self, but: Container[int] = ()) -> list[T]:
        """Removes and returns the updates of all fragments not in ``but``, in their order."""
        return [self._items.pop(fragment) for fragment in list(self._items) if fragment not in but]


@lru_cache(maxsize=2)  # All learners of a simulated fleet get the same schedule.
def _existing(fragments: tuple[int, ...], num_fragments: int) -> tuple[int, ...]:
    return tuple(dict.fromkeys(p for p in fragments if 0 <= p < num_fragments))


class DueFragments:
    """Follows the synchronizer's schedule, and computes it when the last one is out of date.

    A fragment is merged every P global steps, and at most tau rounds are in flight. Only the tau +
    1 rounds after the last committed one can therefore pull before the next boundary. The
    schedule of a slower learner is longer, because more rounds fall into its step.

    Args:
        num_fragments: P.
        overlap: tau.

    Attributes:
        global_step: the latest global step known to be committed.
    """

    def __init__(self, num_fragments: int, overlap: int) -> None:
        self._num_fragments = num_fragments
        self._overlap = overlap
        self.global_step = 0
        self._scheduled: tuple[int, ...] = ()
        self._scheduled_at = -1
        self._is_lockstep = False
        self._pulled: int | None = None  # the fragment of the last pull since the last step
        self._num_pulls = 0  # since the last step
        self._num_steady_steps = 0  # in a row, each of which served exactly one round

    @property
    def span(self) -> int:
        """The rounds that one step serves, according to the last schedule."""
        return max(len(self._scheduled) - self._overlap, 1)

    def observe(self, global_step: int) -> None:
        """Records a committed global step."""
        if global_step > self.global_step:  # noqa: PLR1730 - cheaper, twice a step
            self.global_step = global_step

    def rewound(self, global_step: int) -> None:
        """Records the global step at which a new term starts, which may be lower than before."""
        self.global_step = global_step
        self._scheduled_at = -1
        self._pulled = None

    def scheduled(
        self, global_step: int, fragments: Sequence[int], *, is_lockstep: bool = False
    ) -> None:
        """Records a schedule, ignoring unknown and repeated fragments."""
        self.observe(global_step)
        self._scheduled = _existing(tuple(fragments), self._num_fragments)
        self._scheduled_at = global_step
        self._is_lockstep = is_lockstep
        if self._scheduled[:1] == (self._pulled,):  # its round collects again
            self._pulled = None

    def pulled(self, fragment: int) -> None:
        """Records a pull, from which `take_needed` predicts the round of the next step."""
        self._pulled = fragment
        self._num_pulls += 1

    def take_needed(self, spares: Container[int] = ()) -> tuple[int, ...]:
        """Returns the fragments to copy for the step now ending.

        A step that follows a pull usually serves the next round. If the quorum needs every learner,
        that is certain. Otherwise that round may go ahead before this learner's report arrives, so
        every due fragment needs a copy.

        Args:
            spares: fragments whose earlier copy could be pushed without losing work. A learner
                that has served one round per step for a whole sync does not renew those.
        """
        due = self.now()
        following = None if self._pulled is None else (self._pulled + 1) % self._num_fragments
        self._num_steady_steps = self._num_steady_steps + 1 if self._num_pulls == 1 else 0
        self._pulled = None
        self._num_pulls = 0
        if following is None or following not in due:
            return due
        if self._is_lockstep:
            return (following,)
        if self.span == 1 and self._num_steady_steps > self._num_fragments:
            return tuple(p for p in due if p == following or p not in spares)
        return due

    def at_rest(self) -> tuple[int, ...]:
        """Returns the fragments that a resting learner keeps copied: as many as for a long span."""
        count = min(self._overlap + 1 + self._num_fragments // 2, self._num_fragments)
        return tuple((self.global_step + 1 + ahead) % self._num_fragments for ahead in range(count))

    def now(self) -> tuple[int, ...]:
        """Returns the due fragments, most urgent first. If the schedule is stale, it predicts."""
        if self._scheduled and self._scheduled_at >= self.global_step:
            return self._scheduled
        first = self.global_step + 1
        count = max(self._overlap + 1, len(self._scheduled))
        steps = range(first, first + min(count, self._num_fragments))
        return tuple(step % self._num_fragments for step in steps)


@frequent
class Stamp:
    """Identifies the moment at which a fragment was copied.

    Attributes:
        base: the version applied at that moment, which is the base of the outer gradient.
        application: the number of updates applied to the fragment until then.
        local_step: local step at which it was copied.
        totals: position in the training at which it was copied.
    """

    fragment: int
    base: Version
    application: int
    local_step: int
    totals: Totals


@dataclass(frozen=True, slots=True)
class PullRequest:
    """The synchronizer's request for the outer gradient of a ``group``'s fragment."""

    term: int
    group: int
    global_step: int
    fragment: int


@frequent
class AnswerPush:
    """The decision to answer a pull by pushing a copy.

    Attributes:
        counters: the steps and tokens to report with the push.
        num_missed: the fragment's rounds that the oldest of these steps has missed.
    """

    pull: PullRequest
    stamp: Stamp
    counters: Totals
    num_missed: int = 0


class LearnerCore:
    """A learner's pure state machine. Not thread-safe.

    Args:
        num_fragments: P.
        overlap: tau.
        local_step: the inner steps of this learner id, across restarts. Also an attribute.
        counters: from a saved state; from zero by default.
        versions: version applied of each fragment, from a saved state.

    Attributes:
        term: the term of leadership, as granted at the last join.
    """

    def __init__(
        self,
        *,
        num_fragments: int,
        overlap: int,
        local_step: int = 0,
        counters: Counters | None = None,
        versions: dict[int, Version] | None = None,
    ) -> None:
        self.counters = counters or Counters(num_fragments)
        self.due = DueFragments(num_fragments, overlap)
        self._num_fragments = num_fragments
        self.term = self._begun_at = 0
        self.local_step = local_step
        self._position = (0, 0)
        self._versions: dict[int, Version] = {}
        self._known = [0] * num_fragments
        self._applications = [0] * num_fragments
        self._num_missed = [0] * num_fragments
        self._stamps: dict[int, Stamp] = {}
        self._report: StepReport | None = None
        self._newest_report: StepReport | None = None
        for fragment, version in (versions or {}).items():
            self._adopt(fragment, version)

    @property
    def global_step(self) -> int:
        """Global step of the newest update applied."""
        return self._position[1]

    @property
    def versions(self) -> dict[int, Version]:
        """Version applied of each fragment that has one."""
        return dict(self._versions)

    @property
    def known_global_steps(self) -> tuple[int, ...]:
        """Global step of each fragment's applied version; empty until all have one."""
        if len(self._versions) < self._num_fragments:
            return ()
        return tuple(self._known)

    # -- network events --------------------------------------------------------------------

    def joined(self, *, term: int, local_step: int, global_step: int) -> None:
        """Records the grant of a join. The local step never decreases.

        A local step too large to increment is ignored. An old store may hold such a value.
        """
        if term != self.term:
            self.term = term
            self._begun_at = global_step
            self.due.rewound(global_step)
        self.due.observe(global_step)
        if local_step <= MOST_STEPS:
            self.local_step = max(self.local_step, local_step)

    def observe(self, version: Version) -> None:
        """Records a published version.

        It ignores a version of an earlier term whose global step is past the start of the current
        term. That version was lost in a failover, and following it would copy the wrong fragments.
        """
        if version.term >= self.term or version.global_step <= self._begun_at:
            self.due.observe(version.global_step)

    def pull(self, pull: PullRequest, repeated: Stamp | None = None) -> AnswerPush | Reason:
        """Answers a pull from the newest copy, or from the ``repeated`` one.

        It declines with NOT_READY if the fragment has not been copied since its last update, or not
        trained since its counters were reset. The other reasons are STALE_TERM and
        UNKNOWN_FRAGMENT.
        """
        if pull.term != self.term:
            return Reason.STALE_TERM
        if pull.group != 0 or not 0 <= pull.fragment < self._num_fragments:
            return Reason.UNKNOWN_FRAGMENT
        self.due.pulled(pull.fragment)
        if (stamp := repeated or self._stamps.get(pull.fragment)) is None:
            return Reason.NOT_READY
        counters = self.counters.of(pull.fragment, stamp.totals)
        if counters.num_steps == 0:
            return Reason.NOT_READY
        return AnswerPush(pull, stamp, counters, self._num_missed[pull.fragment])

    def accepted(self, stamp: Stamp) -> None:
        """Restarts a fragment's counters at an accepted copy, unless they already start later."""
        self.counters.reset(stamp.fragment, stamp.totals)

    def take_report(self) -> StepReport | None:
        """Removes and returns all unsent steps as one report."""
        report = self._report
        self._report = None
        return report

    def forget_places(self) -> None:
        """Removes lost leases from the unsent report. After a restore, new ones reuse their ids."""
        if self._report is not None:
            self._report = replace(self._report, data_places=None)
        self._newest_report = None

    def repeat_report(self) -> None:
        """Queues the newest step's report again, unless it is still unsent."""
        self._report = self._report or self._newest_report

    def give_back(self, report: StepReport) -> None:
        """Puts back a report that could not be sent. It is merged with the next one."""
        newer = self._report
        self._report = report if newer is None else merge_reports(report, newer)

    # -- the inner-step boundary, in this order --------------------------------------------

    def count(self, num_tokens: int) -> None:
        """Counts one inner step and its tokens on all fragments."""
        self.local_step += 1
        self.counters.count(num_tokens)

    def applied(self, fragment: int, version: Version, pushed: Stamp | None = None) -> None:
        """Adopts the version of an update in the model and restarts the fragment's counters.

        If the update has kept the steps since the copy ``pushed``, they count for the next push.
        With a `stamp_of_base`, it has kept all.
        """
        num_rounds = -((self._known[fragment] - version.global_step) // self._num_fragments)
        if pushed is None:
            self._num_missed[fragment] = 0
        elif pushed.local_step:  # The steps since the push had no claim to its own round.
            self._num_missed[fragment] = max(num_rounds - 1, 0)
        else:
            self._num_missed[fragment] += max(num_rounds, 0)
        self._applications[fragment] += 1
        self._stamps.pop(fragment, None)
        self.counters.applied(fragment, None if pushed is None else pushed.totals)
        self._adopt(fragment, version)
        self.observe(version)

    def discarded(self, fragment: int) -> None:
        """Records that a fragment was reset to its published copy, and has no unmerged work."""
        self.counters.applied(fragment)
        self._num_missed[fragment] = 0

    def to_copy(self, *, keeps_steps: bool = False) -> tuple[int, ...]:
        """Returns the fragments that are due next and were trained since their counters started.

        With ``keeps_steps``, an older copy may be pushed, because its update keeps the later steps.
        """
        needed = self.due.take_needed(spares=self._stamps if keeps_steps else ())
        return tuple(p for p in needed if p in self._versions and self.counters.is_trained(p))

    def lacks_copy(self, fragment: int) -> bool:
        """Whether a fragment has unpushed steps, and no copy that includes them all."""
        stamp = self._stamps.get(fragment)
        is_current = stamp is not None and stamp.totals == self.counters.totals
        return self.counters.is_trained(fragment) and not is_current

    def stamp(self, fragment: int) -> Stamp:
        """Returns the stamp for a copy made now."""
        base = self._versions[fragment]
        application = self._applications[fragment]
        return Stamp(fragment, base, application, self.local_step, self.counters.totals)

    def stamp_of_base(self, fragment: int) -> Stamp:
        """Returns a stamp for where a fragment's unpushed work begins, with the local step 0."""
        return replace(self.stamp(fragment), local_step=0, totals=self.counters.origins[fragment])

    def is_on_base(self, stamp: Stamp) -> bool:
        """Whether no update has been applied to a fragment since it was copied."""
        return stamp.application == self._applications[stamp.fragment]

    def copied(self, stamp: Stamp) -> None:
        """Records that a copy is complete and may be pushed."""
        assert self.is_on_base(stamp), stamp
        self._stamps[stamp.fragment] = stamp

    def forget(self, fragment: int) -> None:
        """Drops the copy of a fragment that is no longer due."""
        self._stamps.pop(fragment, None)

    def report(
        self,
        *,
        num_tokens: int,
        loss: float | None,
        step_s: float,
        overhead_s: float,
        data_places: LeasePlaces | None = None,
    ) -> StepReport:
        """Returns this step's report, and queues it, merged with any unsent one."""
        step = self.local_step
        applied = self.known_global_steps
        newer = StepReport(step, 1, num_tokens, loss, step_s, overhead_s, applied, data_places)
        self._newest_report = newer
        self._report = merge_reports(self._report, newer)
        return newer

    def _adopt(self, fragment: int, version: Version) -> None:
        self._versions[fragment] = version
        self._known[fragment] = version.global_step
        if (position := (version.term, version.global_step)) > self._position:
            self._position = position

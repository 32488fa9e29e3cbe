"""Decides which of a learner's steps an update keeps.

Work stays with its learner until it has left in a push. An update therefore makes the fragment
``(now - reference) + published``:

- If no push has left since the last update, or the leader has dropped them all, the reference is
  the published copy that was written last. All the work then goes into the next push.
- Otherwise it is the newest copy that has left. A push whose answer is lost counts as merged, so no
  step can reach the model twice.

Without a reference, the update overwrites the fragment. The reference depends on the answer to a
push, so an update waits for that, and for the round that the push is for. That takes no time
unless the link is slow.
"""

from collections import Counter
from collections.abc import Mapping

from decoupled_diloco.errors import Reason
from decoupled_diloco.values.versions import Version
from learner_client.core.learner_core import AnswerPush, LearnerCore, PullRequest, Stamp


class Retention[T]:
    """The pushes since each fragment's last update, and the newest one's copy. Not thread-safe.

    Attributes:
        unanswered: by fragment, the pushes that are in flight.
    """

    def __init__(self) -> None:
        self.unanswered: Counter[int] = Counter()
        self._copies: dict[int, T] = {}
        self._open: dict[int, list[PullRequest]] = {}
        """By fragment, the pushes that may be merged. It lacks those whose past is unknown."""

    def __len__(self) -> int:
        return len(self._copies)

    def answer(
        self, core: LearnerCore, pull: PullRequest, most_copies: int, repeated: Stamp | None = None
    ) -> AnswerPush | Reason:
        """Returns the core's answer, but declines if a push would cost steps that an update keeps.

        That happens only while updates are slow to come. ``most_copies`` is 0 if none are kept.
        """
        answer = core.pull(pull, repeated)
        if isinstance(answer, Reason):
            return answer
        if any(x.global_step < pull.global_step for x in self._open.get(pull.fragment, ())):
            return Reason.NOT_READY
        if not most_copies or pull.fragment in self._copies:
            return answer
        awaited = {p for p in self._copies if self._open.get(p)}
        origins = {p: x.num_steps for p, x in enumerate(core.counters.origins) if p not in awaited}
        # The last room goes to the oldest work, so that no fragment starves.
        num_wanted = 1 if origins[pull.fragment] == min(origins.values()) else 2
        has_room = len(awaited) + num_wanted <= most_copies
        return answer if has_room else Reason.OUT_OF_MEMORY_BUDGET

    def is_in_flight_to(self, pull: PullRequest) -> bool:
        """Whether an earlier push may still reach the round of this pull."""
        rounds = {(x.term, x.global_step) for x in self._open.get(pull.fragment, ())}
        return (pull.term, pull.global_step) in rounds and self.unanswered[pull.fragment] > 0

    def on_pushed(self, pull: PullRequest, copy: T | None) -> None:
        """Records that a push leaves. ``copy`` is None if it is not retained."""
        assert pull.fragment not in self._copies, "every pull first drops the earlier copy"
        if copy is not None:
            self._copies[pull.fragment] = copy
        if pull.fragment in self._open:
            self._open[pull.fragment].append(pull)

    def on_dropped(self, pull: PullRequest) -> None:
        """Records that no round merges a push, nor therefore an earlier one for the same round.

        A round whose sum is lost pulls again, although it has accepted the first push.
        """
        pushes = self._open.get(pull.fragment, [])
        num_sent = next((i + 1 for i, x in enumerate(pushes) if x is pull), 0)
        round_ = (pull.term, pull.global_step)
        pushes[:num_sent] = [x for x in pushes[:num_sent] if (x.term, x.global_step) != round_]

    def awaits_later_push(self, pull: PullRequest) -> bool:
        """Whether a push that has left after this one may be merged."""
        pushes = self._open.get(pull.fragment, [])
        return any(x is pull for x in pushes[:-1])  # A round may send two equal pulls.

    def on_new_term(self, core: LearnerCore, term: int, global_step: int) -> list[int]:
        """Drops the pushes to earlier leaders' rounds after ``global_step``, which a term redid.

        Returns:
            The fragments whose work is unpushed again. The caller must `drop` their copies.
        """
        pushes = [x for pulls in self._open.values() for x in pulls]
        lost = [x for x in pushes if x.term < term and x.global_step > global_step]
        for pull in lost:
            self.on_dropped(pull)
        unpushed = [x.fragment for x in lost if self.is_unpushed(x.fragment)]
        for fragment in unpushed:
            core.counters.undo_acceptance(fragment)
        return unpushed

    def on_updated(self, fragment: int) -> None:
        """Records that an update was written."""
        self._open[fragment] = []

    def distrust(self, fragment: int) -> None:
        """Lets the fragment's next update keep no work that precedes the retained copy."""
        self._open.pop(fragment, None)

    def undecided(self, versions: Mapping[int, Version]) -> set[int]:
        """Returns the fragments whose newest versions must wait, because a push may yet be lost."""
        pushes = (x for pulls in self._open.values() for x in pulls)
        ahead = {x.fragment for x in pushes if x.global_step > versions[x.fragment].global_step}
        return ahead.union(self.unanswered)

    def is_unpushed(self, fragment: int) -> bool:
        """Whether all work since the fragment's last update is known to be unmerged."""
        return self._open.get(fragment) == []

    def copy_of(self, fragment: int) -> T | None:
        """Returns a fragment's retained copy."""
        return self._copies.get(fragment)

    def drop(self, fragment: int) -> T | None:
        """Forgets a fragment's copy, and returns it."""
        return self._copies.pop(fragment, None)

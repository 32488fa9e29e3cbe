"""Leased data: the ranges of samples that the synchronizer assigns to this learner.

``learner.data`` hands out samples as ``(epoch, index)`` pairs::

    for epoch, index in learner.data.indices(length=len(dataset), shuffle_seed=0):
        loss = train_on(dataset[index])
        learner.step(num_tokens=...)

Samples handed out before the end of an inner step count as trained in that step, apart from those
that a ``DataLoader`` has prefetched and not yet delivered.

Ranges are leased far ahead, so that training outlasts an outage of the synchronizer. If they run
out, the loop waits here rather than in ``learner.step``. The wait is logged with its reason and
counted.

Each source has its own `LeaseQueue`. The training loop draws samples, and `LeasedData.trained`
counts them at each step, oldest first. The learner's background thread sends the result of
`list_wishes` to the leader, and passes the answer to `on_granted`. The leader leases again whatever
is not merged, so a sample must never count as trained too early.

If the run's length is the script's, each call of ``batches`` extends the *goal* of the source that
it draws from by some epochs. The leader leases nothing beyond that. Once it has nothing left, the
source is *exhausted*, and a draw returns the remaining samples instead of waiting.
"""

import asyncio
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from torch.utils.data import get_worker_info

from decoupled_diloco.errors import DilocoError, Reason, conflict, invalid
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.data_sources import DataSource, describe_source, is_nameless
from decoupled_diloco.values.versions import Incarnation
from learner_client.data.leases.prefetching import Prefetch, calling_iterator
from learner_client.data.leases.queue import LeaseQueue, StreamPlace
from learner_client.data.leases.samples import Index, Run
from learner_client.data.leases.sources import LeasedSources
from learner_client.data.leases.values import (
    LAST_MEETING,
    Goals,
    Lease,
    LeaseProgress,
    Rest,
    SavedLeases,
    ScriptPlace,
    Wish,
)
from learner_client.data.mixture import Mixture, check_same_length
from learner_client.private_names import Warn, log_warning

_PLANNED_LEASES: Final = 512
"""The unmerged leases that a learner plans for, which is half of what it can remember."""

_IDLE_SYNCS: Final = 4
"""A source's reserve is returned after this many syncs in which it had no share of the batches."""

_MAX_AHEAD_STEPS: Final = 1024
"""A script that seems to read more steps ahead than this must be counting too few samples."""

_POLL_S: Final = 0.05


@dataclass(frozen=True, slots=True, kw_only=True)
class DataStatus:
    """Counters of a learner's leased data since the process started.

    Attributes:
        num_leases: data leases received.
        num_samples: samples handed out.
        num_lost: data leases lost because this learner was unreachable for too long.
        num_waits: times that training waited for a lease.
        wait_s: total time of these waits, in seconds.
        waits_for: the reason for the current wait, or empty if training is not waiting.
    """

    num_leases: int
    num_samples: int
    num_lost: int
    num_waits: int
    wait_s: float
    waits_for: str


def check_not_in_worker() -> None:
    """Raises ``CONFIG_CONFLICT`` in a loader's worker, whose copy of the learner gets no leases."""
    if get_worker_info() is not None:
        raise conflict(
            "leased samples cannot be drawn in a loader's worker; give the loader an indexed data "
            "set and batch_sampler=FleetBatchSampler(...), and pack in its collate_fn, or set "
            "num_workers=0"
        )


def _count_by_queue(samples: list[LeaseQueue]) -> Mapping[LeaseQueue, int]:
    """Counts samples by their queue. Most batches have only one, for which `Counter` is slow."""
    if samples and samples.count(samples[0]) == len(samples):
        return {samples[0]: len(samples)}
    return Counter(samples)


class LeasedData:
    """Hands out the samples of a learner's data leases. Get it from ``learner.data``.

    All methods are thread-safe.

    Args:
        is_over: returns True once the run is complete or the learner is leaving.
        failure: returns the error that ended this process's training, if any.
        on_wait: called with the reason when a wait starts, and with an empty string when it ends.

    Attributes:
        on_want: called when another lease is needed.
        on_hand_out: called with the default source's positions that are handed out.
        run_share: returns the part of the run's budget that is used up, from 0 to 1.
        has_failed: returns True if the script has raised an exception of its own.
        num_steps: the inner steps of this process.
        ignores_epochs: whether the script is known never to stop at the end of an epoch. Only then
            may the reserve of a single source include later epochs.
        goals: the script's passes and meetings.
        num_ahead: the newest batches that a trainer has fetched, but does not train in this step.
        step_batches: the batches that a trainer plans to accumulate in each step.
        is_exhausted: whether the newest draw has reached the end of the script's passes.
        may_wait: False if the script shares the event loop that fetches the leases.
    """

    def __init__(
        self,
        *,
        is_over: Callable[[], bool],
        failure: Callable[[], DilocoError | None],
        on_wait: Callable[[str], None],
        warn: Warn = log_warning,
    ) -> None:
        self._lock = threading.Condition()
        self._is_over = is_over
        self._failure = failure
        self._on_wait = on_wait
        self.on_want: Callable[[], None] = lambda: None
        self.on_hand_out: Callable[[list[Run]], None] = lambda _: None
        self.run_share: Callable[[], float] = lambda: 0.0
        self.has_failed: Callable[[], bool] = lambda: False
        self.num_steps = 0
        self.ignores_epochs = False
        self.goals = Goals()
        self.num_ahead = 0
        self.step_batches = 1
        self.is_exhausted = False
        self.may_wait = True
        self._last_batch = 0
        self._settings = RunSettings()
        self._is_leased = False
        self._largest_batch = 0
        self._last_step_samples = 0
        self._last_draw_step = 0
        self._first_blend: tuple[int, float] | None = None
        """`num_steps` and `run_share` at the first batch of a mixture."""
        self._sources = LeasedSources(warn)
        self._default = self._sources.default
        self._untrained: list[LeaseQueue] = []
        """The queue of each sample that is handed out and not trained, oldest first."""
        self._prefetch: Prefetch | None = None
        self._wait_reason = "the first lease"
        """The reason to show if training has to wait. `_current_wait` is empty unless it does."""
        self._current_wait = ""
        self._num_leases = 0
        self._num_samples = 0
        self._num_lost = 0
        self._num_waits = 0
        self._wait_s = 0.0
        self._waits_since: float | None = None

    # -- called by the training loop -------------------------------------------------------------

    def indices(self, *, length: int = 0, shuffle_seed: int | None = None) -> Iterator[Index]:
        """Yields (epoch, index) until the run ends.

        Args:
            length: the size of the whole dataset, by which the run identifies it. 0 accepts the
                run's first unnamed dataset, or else means endless data.
            shuffle_seed: shuffles each epoch in an order that depends only on a seed and the
                epoch. The run records the first seed, and all learners follow that. Only a restore
                or a branch may change it. None keeps the original order.

        Raises:
            UsageError: CONFIG_CONFLICT if the run does not lease its data, in a loader's worker, or
                if endless data is to be shuffled.
            DilocoError: the error that ended this learner's training.
        """
        while (batch := self.batch(1, length=length, shuffle_seed=shuffle_seed)) is not None:
            yield batch[0]

    def batch(
        self,
        num_samples: int,
        *,
        length: int = 0,
        shuffle_seed: int | None = None,
        give_up: Callable[[], bool] | None = None,
        mixture: Mixture | None = None,
    ) -> list[Index] | None:
        """Returns ``num_samples`` (epoch, index) pairs, or None once the run has ended.

        It blocks if the next lease has not arrived. This is rare, because leases are prefetched.
        Within a call of ``batches`` that has an end, the last batch may be partial.

        Args:
            num_samples: the batch size.
            length: as for ``indices``.
            shuffle_seed: as for ``indices``.
            give_up: polled while waiting. If it returns True, this call returns None.
            mixture: named sources to draw from, instead of ``length`` and ``shuffle_seed``.

        Raises:
            UsageError, DilocoError: as ``indices``.
        """
        self._check_usable()
        try:
            while not self._is_over():
                num_leases = self._num_leases
                taken = self.take(
                    num_samples, length=length, shuffle_seed=shuffle_seed, mixture=mixture
                )
                if taken is not None:
                    return taken or None
                if give_up is None:
                    self._check_may_block()
                elif give_up():
                    return None
                with self._lock:
                    if self._waits_since is None:
                        self._waits_since = time.monotonic()
                    if self._num_leases == num_leases:  # None has arrived since `take`.
                        self._lock.wait(_POLL_S)
            self._check_usable()  # A failure during the wait must not look like the data's end.
            return None
        finally:
            with self._lock:
                self._wait_s = self._waited_s()
                self._waits_since = None

    def take(
        self,
        num_samples: int,
        *,
        length: int = 0,
        shuffle_seed: int | None = None,
        mixture: Mixture | None = None,
    ) -> list[Index] | None:
        """Like ``batch``, but returns None instead of waiting for more samples.

        Raises:
            UsageError, DilocoError: as ``indices``. Also CONFIG_CONFLICT if a named source has
                another length in the run.
        """
        self._check_usable()
        steps_past_epoch = self._count_steps_past_epoch(mixture)
        is_shuffled = mixture is not None or shuffle_seed is not None
        with self._lock:
            if mixture is None:
                shortest = self._compute_min_lease_length(num_samples)
                queues = [self._sources.find_by_length(length, shuffle_seed, shortest)]
                self._update_demand(num_samples, queues, [1.0], steps_past_epoch)
                drawn = queues * num_samples  # The queue of each sample.
            else:
                queues = self._sources.find_named(mixture.sources)
                self._update_demand(num_samples, queues, mixture.shares, steps_past_epoch)
                numbers = mixture.choose(sum(x.num_handed for x in queues), num_samples)
                drawn = list(map(queues.__getitem__, numbers))
            self._follow_loader(calling_iterator())
            if self.goals.epochs:
                drawn = self._limit_to_goal(drawn, queues)
            counts = _count_by_queue(drawn)
            is_ready = self._check_ready(counts)
            if is_ready and mixture is None and drawn:
                self._sources.on_drawn_by_length(drawn[0])
            runs = self._hand_out(drawn, counts) if is_ready else {}
            finders = {queue: queue.find_samples(is_shuffled=is_shuffled) for queue in runs}
            was_ready = not self._current_wait
            self._num_waits += was_ready and not is_ready
            waits_for = self._current_wait = "" if is_ready else self._wait_reason
        if is_ready != was_ready:
            self._on_wait(waits_for)
        if self.wants:
            self.on_want()
        if not (is_ready and drawn):
            return [] if is_ready else None
        # Computing an epoch's shuffle may take seconds, so it must not hold the lock that
        # heartbeats need.
        if mixture is None:
            return finders[queues[0]].find(runs[queues[0]])
        samples = {
            queue: iter(finders[queue].find(runs[queue], offset))
            for queue, offset in zip(queues, mixture.offsets, strict=True)
            if queue in runs
        }
        return list(map(next, map(samples.__getitem__, drawn)))

    def _limit_to_goal(self, drawn: list[LeaseQueue], queues: list[LeaseQueue]) -> list[LeaseQueue]:
        """Extends a source's goal at a call's first draw, and cuts a batch that goes beyond it."""
        queue = queues[0]
        if len(queues) > 1 or not queue.source.length:
            raise conflict(
                "a mixture or endless data has no last sample at which the run could end; give the "
                "run a length, such as --total-tokens"
            )
        if queue.extended_at != self.goals.num_calls:
            queue.extended_at = self.goals.num_calls
            listed = self._sources.listed.get(queue.name)
            merged_epochs = listed.num_merged / listed.length if listed else 0.0
            queue.epochs = self.goals.extend(queue.epochs, merged_epochs)
        is_short = queue.num_ahead < len(drawn) and not queue.must_return
        self.is_exhausted = is_short and queue.is_exhausted and not queue.awaits_growth
        return drawn[: queue.num_ahead] if self.is_exhausted else drawn

    def take_back(self, num_samples: int | None = None) -> None:
        """Lets the newest untrained samples, or all, be handed out again."""
        with self._lock:
            first = 0 if num_samples is None else max(len(self._untrained) - num_samples, 0)
            for queue, count in _count_by_queue(self._untrained[first:]).items():
                queue.take_back(count)
            del self._untrained[first:]
            if num_samples is None:
                self._prefetch = None

    def list_sources(self) -> list[tuple[DataSource, bool]]:
        """Returns the known sources of the run, and whether this process has drawn from each."""
        with self._lock:
            own = {name: x.source for name, x in self._sources.queues.items() if x.num_handed}
            return [(x, name in own) for name, x in (self._sources.listed | own).items()]

    def describe_nameless(self, prints: Mapping[int, str]) -> None:
        """See `LeasedSources.describe_nameless`."""
        with self._lock:
            self._sources.describe_nameless(prints)

    def describe_process(self, *, is_restart: bool, resumes_loop: bool) -> None:
        """Says how the process has begun; see `LeasedSources` and `Goals`."""
        self._sources.is_restart = is_restart
        self.goals.resumes_loop = resumes_loop

    def goal_of(self, source: DataSource) -> float:
        """Returns the epochs of a drawn source that the script has asked for; 0 for no limit."""
        queue = self._sources.queues.get(source.name)  # The run may end before the first draw.
        return 0.0 if queue is None else queue.epochs

    def describe_stream(self, source: DataSource, place: StreamPlace) -> None:
        """Says which positions of an endless source the next leases should have."""
        with self._lock:
            (self._sources.queues.get(source.name) or self._sources.open(source)).stream = place

    def return_reserve(self, source: DataSource, num_samples: int) -> None:
        """Gives the leader all samples that are not handed out, and the newest ``num_samples``."""
        with self._lock:
            self.take_back(num_samples)
            self._sources.queues[source.name].must_return = True
        self.on_want()

    def ask(self, rest: Rest | None = None) -> None:
        """Sends the script's place to the leader soon, and asks again for exhausted sources."""
        with self._lock:
            if rest is not None and rest.meeting == LAST_MEETING != self.goals.rest.meeting:
                for queue in self._sources.queues.values():  # The others may need these samples.
                    queue.must_return = queue.num_ahead > 0
            self.goals.rest = rest or self.goals.rest
            self.goals.is_due = True
        self.on_want()

    def end_rest(self, *, has_met: bool) -> None:
        """Records that the learner no longer waits at a meeting."""
        with self._lock:
            self.goals.met_at = None
            if self.goals.rest.meeting == LAST_MEETING:
                return  # It trains no more, so the others must not begin to wait for it again.
            self.goals.num_met += has_met
        self.ask(Rest())

    @property
    def status(self) -> DataStatus:
        """The current counters."""
        with self._lock:
            return DataStatus(
                num_leases=self._num_leases,
                num_samples=self._num_samples,
                num_lost=self._num_lost,
                num_waits=self._num_waits,
                wait_s=self._waited_s(),
                waits_for=self._current_wait,
            )

    def _waited_s(self) -> float:
        """Returns the total wait, including the current one, which might never end."""
        since = self._waits_since
        return self._wait_s + (0.0 if since is None else time.monotonic() - since)

    def _check_usable(self) -> None:
        check_not_in_worker()
        if (failure := self._failure()) is not None:
            raise failure
        if not self._is_leased:
            raise conflict(
                "this run does not lease its data: train on the data shard learner.shard, or "
                "start the synchronizer with data_mode = leases"
            )

    def _check_may_block(self) -> None:
        if not self.may_wait and asyncio._get_running_loop() is not None:
            raise conflict(
                "this batch must wait for its leases, which would block the event "
                "loop that fetches them; enter the learner by `with` instead of `async with`, or "
                "draw the batches in a thread"
            )

    def _count_steps_past_epoch(self, mixture: Mixture | None) -> float | None:
        """Returns the `LeaseQueue.steps_past_epoch` of a batch's sources.

        A script cannot stop a mixture at the end of an epoch. For a mixture, it therefore estimates
        the steps left in the run, from the run's progress so far.
        """
        if self.ignores_epochs:
            return math.inf
        if mixture is None or self.goals.epochs:
            return 0.0
        if not self._settings.has_end:
            return None
        share = self.run_share()
        self._first_blend = self._first_blend or (self.num_steps, share)
        first_step, first_share = self._first_blend
        if share <= first_share:
            return 0.0
        return (self.num_steps - first_step) * (1 - share) / (share - first_share)

    def _check_ready(self, counts: Mapping[LeaseQueue, int]) -> bool:
        """Returns whether each queue can hand out its number of samples in ``counts`` now.

        Raises:
            UsageError: CONFIG_CONFLICT if a source has grown, and its earlier leases are used up.
        """
        is_ready = self.goals.is_answered
        for queue, count in counts.items():
            queue.per_batch = max(queue.per_batch, count)
            if queue.is_outgrown and not queue.has_old_samples(count):
                check_same_length(queue.declared, queue.source.length)
            is_past_stop = queue.must_return and queue.stop
            if queue.num_ahead < count or is_past_stop or self._awaits_answer(queue):
                is_ready = False
        return is_ready

    def _update_demand(
        self, size: int, queues: list[LeaseQueue], shares: list[float], past_epoch: float | None
    ) -> None:
        """Sets the samples that each queue expects per batch and step, which size its leases.

        It refuses or warns of a batch ``size`` that is too large for the leases or for a source.
        """
        if size < 1:
            raise conflict(f"cannot take {size} samples; take at least 1")
        lease_length = self._compute_min_lease_length(size)
        self._largest_batch = max(self._largest_batch, size)
        per_step = max(self._last_step_samples, self.step_batches * size)
        self._last_draw_step = self.num_steps
        for queue, share in zip(queues, shares, strict=True):
            if 0 < queue.source.length < share * lease_length:
                message = (
                    f"batches of {size} pass over the {queue.source.length} samples of "
                    f"{describe_source(queue.name)} more than {_PLANNED_LEASES // 2} times in each "
                    "sync; use more data, or a lower batch size or weight"
                )
                self._sources.warn_once(Reason.SOURCE_REPEATS, queue.name, message)
            if share:
                queue.wanted_at = self.num_steps
            queue.share = share
            queue.steps_past_epoch = past_epoch
            queue.per_batch = share * self._largest_batch
            queue.per_step = share * per_step

    def _compute_min_lease_length(self, num_samples: int) -> float:
        """Returns the shortest lease with which this batch size stays within `_PLANNED_LEASES`."""
        # A sample is merged about H steps after training, so at most 2H steps are unmerged.
        return 2 * self._settings.sync_interval * num_samples / _PLANNED_LEASES

    def _awaits_answer(self, queue: LeaseQueue) -> bool:
        """Whether the next batch must wait for the leader to confirm a seed or a longer source.

        Leases may arrive before the script states a seed. Another learner may have recorded a
        different one, and shuffling with the script's would then train the wrong samples.
        """
        is_unconfirmed = bool(queue.declared.seed) and not (queue.run_seed or queue.num_handed)
        return queue.awaits_growth or (is_unconfirmed and self.may_wait)

    def _follow_loader(self, iterator: object | None) -> None:
        """Tracks the loader that is drawing samples, and reclaims an abandoned loader's samples.

        ``iterator`` is that of a ``DataLoader`` with workers, or None for any other caller.
        """
        if (before := self._prefetch) is not None:
            if before.is_of(iterator):
                return
            if before.is_abandoned_for(iterator):
                self.take_back(before.count_waiting())
        self._prefetch = None if iterator is None else Prefetch(iterator)

    def _hand_out(
        self, drawn: list[LeaseQueue], counts: Mapping[LeaseQueue, int]
    ) -> dict[LeaseQueue, list[Run]]:
        runs = {queue: queue.hand_out(count) for queue, count in counts.items()}
        self._untrained += drawn
        self._num_samples += len(drawn)
        self._last_batch = max(len(drawn), self._last_batch if self.is_exhausted else 0)
        if self._prefetch is not None:
            self._prefetch.add(len(drawn))
        self.on_hand_out(runs.get(self._default, []))
        return runs

    # -- called at the step boundary -------------------------------------------------------------

    def trained(self, num_samples: int | None = None) -> LeaseProgress:
        """Ends an inner step: counts the oldest ``num_samples`` handed-out samples as trained.

        None means all handed-out samples, except any that still wait in a loader's workers.

        Raises:
            UsageError: CONFIG_INVALID for more samples than were handed out.
        """
        with self._lock:
            is_lost = self._count_trained(num_samples)
            self.num_steps += 1
            num_sources = self._sources.count
            for queue in self._sources.queues.values():
                queue.retire(num_sources)
            return self._make_progress(is_lost)

    @property
    def progress(self) -> LeaseProgress:
        """The current lease and the position in it."""
        with self._lock:
            return self._make_progress(is_lost=False)

    def _make_progress(self, is_lost: bool) -> LeaseProgress:
        places = {name: at for name, x in self._sources.queues.items() if (at := x.place)}
        return LeaseProgress(places or None, is_lost)

    def saved(self, incarnation: Incarnation) -> SavedLeases:
        """Returns the leases to store in a snapshot. Prefetched samples count as untrained."""
        with self._lock:
            queues = {queue.source: queue.save() for queue in self._sources.queues.values()}
        return SavedLeases(incarnation=incarnation, queues=queues)

    def restore(self, saved: SavedLeases) -> None:
        """Restores the leases of a snapshot. Call it before the learner joins."""
        with self._lock:
            for source, own in saved.queues.items():
                # The script may have changed the seed of nameless data since the snapshot.
                seed = "" if is_nameless(source.name) else source.seed
                self._sources.open(replace(source, seed=seed)).restore(own)

    def _count_trained(self, num_samples: int | None) -> bool:
        """Does the counting of `trained`. Returns whether any of the samples' leases is lost."""
        num_handed = len(self._untrained)
        num_waiting = 0 if self._prefetch is None else self._prefetch.count_waiting()
        num_waiting += self.num_ahead * self._last_batch
        num_trained = max(num_handed - num_waiting, 0) if num_samples is None else num_samples
        if self.is_exhausted:  # The script may have counted a partial batch as a whole one.
            num_trained = min(num_trained, num_handed)
        if not 0 <= num_trained <= num_handed:
            raise invalid(
                f"num_samples is {num_trained}, but {num_handed} samples were handed out and not "
                "trained; give the size of the batch of this step"
            )
        if not num_trained:
            return False
        if num_handed - num_waiting > _MAX_AHEAD_STEPS * max(num_trained, self._largest_batch):
            self._sources.warn_once(
                Reason.DATA_REPLAYED,
                "uncounted",
                f"{num_handed:,} leased samples were handed out but not counted as trained, so a "
                "restart repeats them; give record_samples each batch's samples, not its rows",
            )
        self._last_step_samples = num_trained
        is_lost = False
        for queue, count in _count_by_queue(self._untrained[:num_trained]).items():
            is_lost |= queue.count_trained(count)
        del self._untrained[:num_trained]
        return is_lost

    # -- called by the background thread ---------------------------------------------------------

    def begin(self, settings: RunSettings, sources: Sequence[DataSource] = ()) -> None:
        """Applies the run's settings, and the sources that it has recorded."""
        with self._lock:
            self._settings = settings
            self._is_leased = settings.data_mode == "leases"
            self._sources.on_joined(sources, settings.data_length)

    @property
    def length(self) -> int:
        """The default source's first length; 0 until the run or the script states one."""
        return self._default.source.first_length

    @property
    def wants(self) -> bool:
        """Whether any source needs another lease, or has a reserve to give back."""
        with self._lock:
            return self.goals.is_due or any(self._find_queues_to_refill()) or any(self._find_idle())

    def _find_idle(self) -> list[LeaseQueue]:
        """Returns the queues that hold a reserve, but have gone unused for `_IDLE_SYNCS` syncs."""
        since = self._last_draw_step - _IDLE_SYNCS * self._settings.sync_interval
        kept = self._default if self._should_lease_unasked() else None
        return [
            x
            for x in self._sources.queues.values()
            if x.must_return or (x.wanted_at < since and x.has_reserve and x is not kept)
        ]

    def drop_idle_reserves(self) -> dict[DataSource, list[Lease]]:
        """Removes and returns the reserves of the sources that the script no longer reads.

        The leader must be told of them before the next lease request, or at the next join.
        """
        with self._lock:
            dropped = {x.source: x.drop_reserve() for x in self._find_idle()}
            self._lock.notify_all()
            return {source: leases for source, leases in dropped.items() if leases}

    def _find_queues_to_refill(self) -> Iterator[LeaseQueue]:
        """Yields the queues that run low, or whose source or seed the leader has yet to record."""
        num_sources = self._sources.count
        if not self._is_leased or self.goals.rest.meeting == LAST_MEETING:
            return
        for queue in self._sources.queues.values():
            is_default = queue is self._default
            if queue.is_outgrown:
                continue  # Further leases might hold samples that the script lacks.
            if queue.is_exhausted and not self.goals.is_due:
                continue
            if queue.share or (is_default and self._should_lease_unasked()):
                if queue.runs_low(num_sources) or self._awaits_answer(queue):
                    yield queue
            elif queue.awaits_growth or not (is_default or queue.is_recorded):
                yield queue  # Its weight is still 0, but recording it now shows conflicts early.

    def _should_lease_unasked(self) -> bool:
        """Whether to lease the default source before the script has asked for it."""
        # The first lease fixes the run's length for good, so wait until the length is known.
        is_endless = not (self._settings.epochs or self.goals.epochs)  # Or its goal is unknown.
        return is_endless and self._sources.is_default_taken and not self._sources.has_named

    def list_wishes(self) -> list[Wish]:
        """Returns a wish for each source that needs another lease."""
        with self._lock:
            num_sources = self._sources.count
            queues = self._find_queues_to_refill()
            return [x.make_wish(x.choose_length(self._settings, num_sources)) for x in queues]

    def take_place(self, *, has_wishes: bool) -> ScriptPlace | None:
        """Returns the script's place for the next request; None if there is nothing to tell."""
        with self._lock:
            own = self.goals
            goals = self._list_goals()
            is_due = own.is_due or (has_wishes and (goals or own.rest.meeting))
            own.is_due = False
            return ScriptPlace(goals, own.num_met, own.rest) if is_due else None

    def _list_goals(self) -> dict[str, int]:
        return {name: queue.goal for name, queue in self._sources.queues.items() if queue.epochs}

    def on_place_answered(self, place: ScriptPlace, met_at: int | None) -> None:
        """Applies the answer to a place. ``met_at`` is the global step if its meeting is over."""
        with self._lock:
            # The answer may have changed a goal, by granting a growth.
            self.goals.is_due |= place.goals != self._list_goals()
            self.goals.is_answered |= place.goals == self._list_goals()
            if place.rest[:2] == self.goals.rest[:2] and self.goals.met_at is None:
                self.goals.met_at = met_at
            self._lock.notify_all()

    def on_requested(self) -> None:
        """Notes that a request for leases is sent now."""
        with self._lock:
            for queue in self._sources.queues.values():
                queue.on_requested()

    def list_claims(self) -> dict[DataSource, list[Lease]]:
        """Returns the leases that may still have unmerged samples, by source and in order."""
        with self._lock:
            return {x.source: own for x in self._sources.queues.values() if (own := x.claims)}

    def list_failures(self) -> dict[DataSource, list[Lease]]:
        """If the script has raised, returns the samples that it received and did not train on."""
        with self._lock:
            queues = self._sources.queues.values()
            parts = {x.source: own for x in queues if (own := x.list_untrained())}
        return parts if parts and self.has_failed() else {}

    def on_granted(self, granted: Mapping[DataSource, Sequence[Lease]]) -> None:
        """Applies the leader's answer: sources as the run has recorded them, with new leases.

        Raises:
            DilocoError: MALFORMED if a lease is invalid.
        """
        with self._lock:
            for source, leases in granted.items():
                self._sources.on_answered(source, leases)
                self._num_leases += len(leases)
            self._wait_reason = "the next lease"
            self._lock.notify_all()

    def waits(self, reason: str) -> None:
        """Records why the next lease has not arrived."""
        with self._lock:
            self._wait_reason = reason

    def lost(self) -> None:
        """Marks all leases as reassigned. Training on their samples is discarded."""
        with self._lock:
            self._num_lost += sum(x.lose_all() for x in self._sources.queues.values())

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
"""

from __future__ import annotations

import functools
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import islice
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.counts import MAX_COUNT
from decoupled_diloco.values.versions import Incarnation
from learner_client.data.leases import Lease, LeaseProgress, SavedLeases
from learner_client.data.order import SampleOrder
from learner_client.data.order import epoch_order as epoch_order  # noqa: PLC0414 - a released path
from learner_client.data.prefetching import Prefetch, calling_iterator

Index = tuple[int, int]
"""The epoch, counted from 0, and a sample's index within it."""

MAX_KEPT_LEASES: Final = 1024
"""Maximum used-up leases to remember. A synchronizer never holds more unmerged ones."""

_USUAL_LEASES: Final = 512

_POLL_S: Final = 0.05
_ENOUGH: Final = 2
_MOST_AHEAD: Final = 256
"""Limit on the leases in reserve. Every round record lists them."""
_RESERVE_PER_SAMPLE: Final = 4
"""The reserve grows with the samples used up, so that a short run reads the data in order."""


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


@dataclass(slots=True)
class _Held:
    """A lease with the positions up to which it has been handed out and trained."""

    lease: Lease
    handed_to: int
    trained_to: int
    is_lost: bool = False


def check_length(length: int, leased: int) -> None:
    """Raises ``CONFIG_CONFLICT`` unless a script's data has the length that the run leases."""
    if length != leased:
        theirs = f"{leased} samples" if leased else "endless data"
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"the run leases {theirs}, the data has {length}; give every learner the same data "
            f"set, or serve a new run with data_length = {length}",
        )


class LeasedData:
    """Hands out the samples of a learner's data leases. Get it from ``learner.data``.

    All methods are thread-safe.

    Args:
        is_over: returns True once the run is complete or the learner is leaving.
        failure: returns the error that ended this process's training, if any.
        on_wait: called with the reason when a wait starts, and with an empty string when it ends.

    Attributes:
        on_want: called when another lease is needed.
        on_hand_out: called with the (epoch, position) pairs that are handed out, in order.
        has_failed: returns True if the script has raised an exception of its own.
        num_steps: the inner steps of this process.
        ignores_epochs: whether the script is known never to stop at the end of an epoch. Only then
            may its reserve reach into later ones.
        may_wait: False if the script shares the event loop that fetches the leases. The first ones
            are then fetched at the join, before it could declare a length.
    """

    def __init__(
        self,
        *,
        is_over: Callable[[], bool],
        failure: Callable[[], DilocoError | None],
        on_wait: Callable[[str], None],
    ) -> None:
        self._lock = threading.Condition()
        self._is_over = is_over
        self._failure = failure
        self._on_wait = on_wait
        self.on_want: Callable[[], None] = lambda: None
        self.on_hand_out: Callable[[list[Index]], None] = lambda _: None
        self.has_failed: Callable[[], bool] = lambda: False
        self.num_steps = 0
        self.ignores_epochs = False
        self.may_wait = True
        self._length = 0
        self._settings = RunSettings()
        self._is_leased = False
        self._asked = 0
        self._held: deque[_Held] = deque()
        self._num_ahead = 0
        self._prefetch: Prefetch | None = None
        self._reserve: int | None = None  # None whenever the leases have changed
        self._used: deque[Lease] = deque(maxlen=MAX_KEPT_LEASES)
        self._reason = "the first lease"
        self._waits_for = ""
        self._num_leases = self._num_samples = self._num_lost = self._num_waits = 0
        self._wait_s = 0.0
        self._waits_since: float | None = None
        # Leases of two epochs may alternate.
        self._order = functools.lru_cache(2)(SampleOrder)

    # -- called by the training loop -------------------------------------------------------------

    def indices(self, *, length: int = 0, shuffle_seed: int | None = None) -> Iterator[Index]:
        """Yields (epoch, index) until the run ends.

        Args:
            length: the samples of the whole data set. A run without ``data_length`` records the
                first one that a script declares. 0 accepts the run's, or else endless data.
            shuffle_seed: shuffles each epoch in an order that depends only on this seed and the
                epoch. Use the same seed on all learners. None keeps the original order.

        Raises:
            UsageError: CONFIG_CONFLICT if the run does not lease its data, if its data has another
                length, or if endless data is to be shuffled.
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
    ) -> list[Index] | None:
        """Returns exactly ``num_samples`` (epoch, index) pairs, or None once the run has ended.

        It blocks if the next lease has not arrived. This is rare, because leases are prefetched.

        Args:
            num_samples: the batch size.
            length: as for ``indices``.
            shuffle_seed: as for ``indices``.
            give_up: polled while waiting. If it returns True, this call returns None.

        Raises:
            UsageError, DilocoError: as ``indices``.
        """
        self._check()
        try:
            while not self._is_over():
                taken = self.take(num_samples, length=length, shuffle_seed=shuffle_seed)
                if taken is not None:
                    return taken
                if give_up is not None and give_up():
                    return None
                with self._lock:
                    if self._waits_since is None:
                        self._waits_since = time.monotonic()
                    if not self._has(num_samples):
                        self._lock.wait(_POLL_S)
            return None
        finally:
            with self._lock:
                self._wait_s, self._waits_since = self._waited_s(), None

    def take(
        self, num_samples: int, *, length: int = 0, shuffle_seed: int | None = None
    ) -> list[Index] | None:
        """Like ``batch``, but returns None instead of waiting for more samples.

        Raises:
            UsageError, DilocoError: as ``indices``. Also CONFIG_CONFLICT if the batch is so large
                that one sync interval would need too many leases.
        """
        self._check()
        with self._lock:
            self._declare(length, shuffle_seed)
            self._check_size(num_samples)
            self._follow_loader(calling_iterator())
            self._asked = max(self._asked, num_samples)
            if not self._has(num_samples):
                began, self._waits_for = not self._waits_for, self._reason
                self._num_waits += began
                positions = None
            else:
                began, self._waits_for = bool(self._waits_for), ""
                positions = self._hand_out(num_samples)
            waits_for = self._waits_for
        if began:
            self._on_wait(waits_for)
        if self.wants:
            self.on_want()
        if positions is None:
            return None
        return [(epoch, self._index(epoch, at, shuffle_seed)) for epoch, at in positions]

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
                waits_for=self._waits_for,
            )

    def _waited_s(self) -> float:
        """Returns the total wait, including the current one, which might never end."""
        since = self._waits_since
        return self._wait_s + (0.0 if since is None else time.monotonic() - since)

    def _check(self) -> None:
        failure = self._failure()
        if failure is not None:
            raise failure
        if not self._is_leased:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                "this run does not lease its data: train on the data shard learner.shard, or "
                "start the synchronizer with data_mode = leases",
            )

    def _declare(self, length: int, shuffle_seed: int | None) -> None:
        """Takes the script's length until the run has stated one, and from then on checks it."""
        if not 0 <= length <= MAX_COUNT:
            raise UsageError(
                Reason.CONFIG_INVALID, f"length is {length}; give the samples of the data set"
            )
        if not (self._length or self._num_leases or self._held):
            self._length = length
        if length:
            check_length(length, self._length)
        if shuffle_seed is not None and not self._length:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                "endless data cannot be shuffled: pass the length of the data set in a new run, "
                "or leave out shuffle_seed",
            )

    def _check_size(self, num_samples: int) -> None:
        # A sample is merged about H steps after training, so at most 2H steps are unmerged.
        lease_length = self._settings.data_lease_length
        open_samples = _USUAL_LEASES * min(lease_length, self._length or lease_length)
        most_samples = open_samples // (2 * self._settings.sync_interval)
        if not 1 <= num_samples <= most_samples:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"cannot take {num_samples} leased samples at once; the range is 1 to "
                f"{most_samples}, to bound unmerged work: raise data_lease_length",
            )

    def _has(self, num_samples: int) -> bool:
        return self._num_ahead >= num_samples

    def _follow_loader(self, iterator: object | None) -> None:
        """Notes which loader takes samples now, if one does."""
        if (before := self._prefetch) is not None:
            if before.is_of(iterator):
                return
            if before.is_abandoned_for(iterator):
                self._take_back(before.count_waiting())
        self._prefetch = None if iterator is None else Prefetch(iterator)

    def _take_back(self, num_samples: int) -> None:
        """Lets the newest samples be handed out again, as far as they are untrained."""
        for held in reversed(self._held):
            count = min(held.handed_to - held.trained_to, num_samples)
            held.handed_to -= count
            num_samples -= count
            if not held.is_lost:
                self._num_ahead += count

    def _hand_out(self, num_samples: int) -> list[Index]:
        positions: list[Index] = []
        for held in self._held:
            if held.is_lost:
                continue
            stop = min(held.handed_to + num_samples - len(positions), held.lease.stop)
            positions += [(held.lease.epoch, at) for at in range(held.handed_to, stop)]
            held.handed_to = stop
            if len(positions) == num_samples:
                break
        self._num_samples += num_samples
        self._num_ahead -= num_samples
        if self._prefetch is not None:
            self._prefetch.add(num_samples)
        self.on_hand_out(positions)
        return positions

    def _index(self, epoch: int, position: int, shuffle_seed: int | None) -> int:
        if shuffle_seed is None:
            return position
        # This may take seconds, so it must not hold the lock that heartbeats need.
        return self._order(self._length, epoch=epoch, seed=shuffle_seed)[position]

    # -- called at the step boundary -------------------------------------------------------------

    def trained(self, num_samples: int | None = None) -> LeaseProgress:
        """Marks ``num_samples`` of the handed-out samples as trained, or all that the loop has.

        Raises:
            UsageError: CONFIG_INVALID for more samples than were handed out.
        """
        with self._lock:
            is_lost = self._count(num_samples)
            self.num_steps += 1
            while self._held and self._is_done(self._held[0]) and len(self._held) > 1:
                self._used.append(self._held.popleft().lease)
                self._reserve = None
            return self._progress(is_lost)

    @property
    def progress(self) -> LeaseProgress:
        """The current lease and the position in it."""
        with self._lock:
            return self._progress(False)

    def _progress(self, is_lost: bool) -> LeaseProgress:
        if not self._held or self._held[0].is_lost:
            return LeaseProgress(is_lost=is_lost)
        first = self._held[0]
        return LeaseProgress(
            lease_id=first.lease.lease_id, position=first.trained_to, is_lost=is_lost
        )

    def saved(self, incarnation: Incarnation) -> SavedLeases:
        """Returns the leases to store in a snapshot. Prefetched samples count as untrained."""
        with self._lock:
            held = tuple((x.lease, x.trained_to) for x in self._held if not x.is_lost)
            return SavedLeases(incarnation=incarnation, used=tuple(self._used), held=held)

    def restore(self, saved: SavedLeases) -> None:
        """Restores the leases of a snapshot. Call it before the learner joins."""
        with self._lock:
            self._used.extend(saved.used)
            self._held.extend(_Held(lease, to, to) for lease, to in saved.held)
            self._num_ahead += sum(lease.stop - to for lease, to in saved.held)
            self._reserve = None

    def _count(self, num_samples: int | None) -> bool:
        handed = sum(x.handed_to - x.trained_to for x in self._held)
        waiting = 0 if self._prefetch is None else self._prefetch.count_waiting()
        left = max(handed - waiting, 0) if num_samples is None else num_samples
        if not 0 <= left <= handed:
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"num_samples is {left}, but {handed} samples were handed out and not trained; "
                "give the size of the batch of this step",
            )
        is_lost = False
        for held in self._held:
            step = min(held.handed_to - held.trained_to, left)
            held.trained_to += step
            left -= step
            is_lost = is_lost or (held.is_lost and step > 0)
        self._held = deque(x for x in self._held if not (x.is_lost and x.trained_to == x.handed_to))
        return is_lost

    def _is_done(self, held: _Held) -> bool:
        return held.trained_to == held.lease.stop

    # -- called by the background thread ---------------------------------------------------------

    def begin(self, settings: RunSettings) -> None:
        """Applies the run's settings."""
        with self._lock:
            self._settings = settings
            self._is_leased = settings.data_mode == "leases"
            self._length = settings.data_length or self._length

    @property
    def length(self) -> int:
        """The samples per epoch, as the run or else the script states them; 0 if neither does."""
        return self._length

    @property
    def wants(self) -> bool:
        """Whether to fetch another lease: a second one, one for two batches, or the reserve."""
        with self._lock:
            if self.may_wait and not (self._length or self._asked or self._held):
                return False  # The first lease fixes the length, which the script may yet declare.
            unused = (x for x in self._held if not x.is_lost and x.handed_to < x.lease.stop)
            is_enough = len(list(islice(unused, _ENOUGH))) == _ENOUGH
            is_enough = is_enough and self._has(_ENOUGH * self._asked)
            if self._reserve is None:
                self._reserve = self._reserve_for_leases()
            has_reserve = len(self._held) >= _MOST_AHEAD or self._has(self._reserve)
            return self._is_leased and not (is_enough and has_reserve)

    def _reserve_for_leases(self) -> int:
        """Returns the number of samples to hold for an outage.

        A script may stop at the end of an epoch, and would never reach a dead learner's samples if
        they were queued behind those of the next. The reserve is therefore at most this learner's
        usual share of what remains to be leased of the epoch. It depends only on what a snapshot
        saves, so a restored fleet divides the data as before.
        """
        reserve = _RESERVE_PER_SAMPLE * sum(x.stop - x.start for x in self._used)
        if self.ignores_epochs or not self._length or not reserve:
            return reserve
        leases = self.claims
        first = min(x.epoch * self._length + x.start for x in leases)
        last = max(x.epoch * self._length + x.stop for x in leases)
        num_own, num_remaining = sum(x.stop - x.start for x in leases), -last % self._length
        return min(reserve, num_remaining * num_own // (last - first))

    @property
    def claims(self) -> list[Lease]:
        """The leases that may still have unmerged samples, in order."""
        with self._lock:
            return [*self._used, *(x.lease for x in self._held if not x.is_lost)]

    def failed_on(self) -> list[Lease]:
        """Returns the samples that the script was given and did not train on, if it has failed."""
        with self._lock:
            given = [x for x in self._held if not x.is_lost and x.trained_to < x.handed_to]
            parts = [replace(x.lease, start=x.trained_to, stop=x.handed_to) for x in given]
        return parts if parts and self.has_failed() else []

    def offer(self, lease: Lease, length: int | None = None) -> None:
        """Adds a lease from the synchronizer, with the run's ``length`` if it has stated that.

        Raises:
            DilocoError: MALFORMED if the lease is invalid.
        """
        with self._lock:
            newest = max((x.lease.lease_id for x in self._held if not x.is_lost), default=0)
            if not newest < lease.lease_id or not lease.start < lease.stop:
                raise DilocoError(Reason.MALFORMED, f"received an invalid data lease: {lease}")
            self._length = self._settings.data_length if length is None else length
            if self._length and lease.stop > self._length:
                raise DilocoError(
                    Reason.MALFORMED, f"leased {lease} of data with {self._length} samples"
                )
            self._held.append(_Held(lease, lease.start, lease.start))
            self._num_leases += 1
            self._num_ahead += lease.stop - lease.start
            self._reserve = None
            self._reason = "the next lease"
            self._lock.notify_all()

    def waits(self, reason: str) -> None:
        """Records why the next lease has not arrived."""
        with self._lock:
            self._reason = reason

    def lost(self) -> None:
        """Marks all leases as reassigned. Training on their samples is discarded."""
        with self._lock:
            self._num_lost += len([x for x in self._held if not x.is_lost])
            self._used.clear()
            self._num_ahead = self._reserve = 0
            for held in self._held:
                held.is_lost = True
            self._held = deque(x for x in self._held if x.trained_to < x.handed_to)

"""Holds a learner's leases of one data source, and decides how many samples to ask for next.

A lease covers a range of positions in the source's shuffled order. Its samples are first *handed
out* to the script, then *trained* by an inner step, and finally *merged* into the run's model,
about one sync later. Leases are used in order, and within each,
``start <= trained_to <= handed_to <= stop``. One lease id and one position therefore tell the
leader all that has been trained.

- The *claims* are the leases that the learner asks to keep when it joins again. They include
  used-up leases, whose training may not be merged yet.
- A lease is *lost* once the leader has reassigned it. It stays here until its handed-out samples
  are trained, so that those steps can be discarded.

A lease of the unnamed source stays within one epoch. A named source counts its positions through
all epochs.
"""

from __future__ import annotations

import functools
import math
import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import islice
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.data_sources import MAX_LEASE_SAMPLES, UNNAMED, DataSource
from decoupled_diloco.values.versions import Incarnation
from learner_client.data.leases.values import Lease, SavedLeases
from learner_client.data.order import make_order

MAX_KEPT_LEASES: Final = 1024
"""Used-up leases to remember, which the sources share. A leader never holds more unmerged ones."""

_MIN_KEPT_LEASES: Final = 8
_MIN_LEASES_IN_RESERVE: Final = 8
"""A lease is short enough that the reserve consists of at least so many."""
_WITH_SPARE: Final = 2
"""One to use and one to spare, whether of leases, batches or round trips."""
_MAX_LEASES_AHEAD: Final = 256
"""Limit on the leases in reserve, which the sources share. Every round record lists them."""
_LEASES_PER_SYNC: Final = 32
"""A lease is long enough that one sync uses up about so many, in all sources together."""
_SHARE_MARGIN: Final = 4
"""Faults make a learner overrate its share of an epoch. The small sources of a mixture end many
epochs, so it reserves only this part of its share, and the others do not repeat data meanwhile."""
_RESERVE_PER_SAMPLE: Final = 4
"""The reserve grows with the samples used up, so that a short run reads the data in order."""


@dataclass(slots=True)
class _HeldLease:
    """A lease with the positions up to which it has been handed out and trained."""

    lease: Lease
    handed_to: int
    trained_to: int
    is_lost: bool = False


class LeaseQueue:
    """Hands out one source's leased positions in order. The lock of `LeasedData` guards it.

    Attributes:
        name: the source's name, or `UNNAMED`.
        length: samples per epoch, as the run or else the script states them; 0 if neither does.
        is_recorded: whether the run has stated the length.
        run_seed: the seed that the run has recorded, or empty.
        own_seed: the script's, or empty.
        share: the fraction of a batch that comes from this source, by the latest weights.
        per_batch, per_step: the samples that a batch and an inner step are expected to take.
        wanted_at: the inner step of the last batch in which it had a share.
        num_ahead: leased samples that are not handed out yet.
        num_handed: samples handed out since the process started, even if they were taken back.
    """

    def __init__(self, declared: DataSource) -> None:
        self.name = declared.name
        self.length = declared.length
        self._described = declared
        self.is_recorded = False
        self.run_seed = ""
        self.own_seed = ""
        self.share = 0.0
        self.per_batch = 0.0
        self.per_step = 0.0
        self.num_ahead = 0
        self.num_handed = 0
        self.wanted_at = 0
        # Leases of two epochs may alternate.
        self._order = functools.lru_cache(2)(make_order)
        self._held: deque[_HeldLease] = deque()
        self._used_up: deque[Lease] = deque()
        self._cached_reserve: int | None = None  # None whenever the leases have changed
        self._handed_at_request = 0
        self._round_trip_samples = deque([0, 0], maxlen=2)
        """The samples handed out during each of the last requests."""

    @property
    def source(self) -> DataSource:
        """The source as far as the run has recorded it, and otherwise as the script declares it."""
        return replace(self._described, length=self.length, seed=self.run_seed or self.own_seed)

    def adopt(self, recorded: DataSource) -> None:
        """Adopts the length and the seed that the run has recorded, in place of the script's."""
        # If the script declared another length, its seed and demand were meant for other data.
        if self.length not in (0, recorded.length):
            self.own_seed = ""
            self.per_batch = 0.0
            self.per_step = 0.0
            self.share = 0.0
        self._described = recorded
        self.length = recorded.length
        self.run_seed = recorded.seed or self.run_seed
        self.is_recorded = True

    # -- training ----------------------------------------------------------------------------------

    def hand_out(self, num_samples: int) -> list[tuple[int, int]]:
        """Hands out the next (epoch, position) pairs. The caller has checked `num_ahead`."""
        positions: list[tuple[int, int]] = []
        for held in self._held:
            if held.is_lost:
                continue
            stop = min(held.handed_to + num_samples - len(positions), held.lease.stop)
            positions += [(held.lease.epoch, position) for position in range(held.handed_to, stop)]
            held.handed_to = stop
            if len(positions) == num_samples:
                break
        self.num_handed += num_samples
        self.num_ahead -= num_samples
        if self.name == UNNAMED:
            return positions
        # A named source's positions run on through the epochs.
        return [divmod(position, self.length) for _, position in positions]

    def shuffle(
        self, positions: Iterable[tuple[int, int]], offset: int
    ) -> Iterator[tuple[int, int]]:
        """Yields the epoch and the index, plus ``offset``, of each position. It needs no lock."""
        order = functools.cache(functools.partial(self._order, self.source))
        for epoch, position in positions:
            yield epoch, offset + order(epoch)[position]

    def take_back(self, num_samples: int) -> None:
        """Lets the newest samples be handed out again, as far as they are untrained.

        `num_handed` stays. It measures the script's pace of drawing, and must never fall.
        """
        for held in reversed(self._held):
            count = min(held.handed_to - held.trained_to, num_samples)
            held.handed_to -= count
            num_samples -= count
            if not held.is_lost:
                self.num_ahead += count

    def count_trained(self, num_samples: int) -> bool:
        """Marks the oldest handed-out samples as trained. Returns whether any of them is lost."""
        is_lost = False
        for held in self._held:
            if not num_samples:
                break
            count = min(held.handed_to - held.trained_to, num_samples)
            held.trained_to += count
            num_samples -= count
            is_lost = is_lost or (held.is_lost and count > 0)
        return is_lost

    def retire(self, num_sources: int) -> None:
        """Drops finished lost leases, and moves fully trained ones to the used-up ones.

        The last lease stays even if it is trained, because `place` is read from it.
        """
        held = self._held
        while held and held[0].is_lost and held[0].trained_to == held[0].handed_to:
            held.popleft()
        while len(held) > 1 and held[0].trained_to == held[0].lease.stop:
            self._used_up.append(held.popleft().lease)
            self._cached_reserve = None
            while len(self._used_up) > max(MAX_KEPT_LEASES // num_sources, _MIN_KEPT_LEASES):
                self._used_up.popleft()

    @property
    def place(self) -> tuple[int, int] | None:
        """The lease in use and its first untrained position; None without one."""
        if not self._held or self._held[0].is_lost:
            return None
        return self._held[0].lease.lease_id, self._held[0].trained_to

    def list_untrained(self) -> list[Lease]:
        """Returns the parts of the leases that are handed out and not trained."""
        given = [x for x in self._held if not x.is_lost and x.trained_to < x.handed_to]
        return [replace(x.lease, start=x.trained_to, stop=x.handed_to) for x in given]

    def save(self, incarnation: Incarnation) -> SavedLeases:
        """Returns the leases to store in a snapshot."""
        held = tuple((x.lease, x.trained_to) for x in self._held if not x.is_lost)
        return SavedLeases(incarnation=incarnation, used=tuple(self._used_up), held=held)

    def restore(self, saved: SavedLeases) -> None:
        """Loads the leases of a snapshot. Their untrained samples are handed out again."""
        self._used_up.extend(saved.used)
        self._held.extend(
            _HeldLease(lease, handed_to=trained_to, trained_to=trained_to)
            for lease, trained_to in saved.held
        )
        self.num_ahead += sum(lease.stop - trained_to for lease, trained_to in saved.held)
        self.is_recorded = bool(saved.held)  # The leader leases only what it has recorded.
        self._cached_reserve = None

    # -- leasing -----------------------------------------------------------------------------------

    def runs_low(self, num_sources: int, *, ignores_epochs: bool) -> bool:
        """Whether to ask for another lease.

        The queue needs two open leases, and samples for two batches and two round trips to the
        leader. Beyond that it fills the reserve, up to a limit on the number of leases.
        """
        unused = (x for x in self._held if not x.is_lost and x.handed_to < x.lease.stop)
        if len(list(islice(unused, _WITH_SPARE))) < _WITH_SPARE:
            return True
        if self.num_ahead < _WITH_SPARE * max(self.per_batch, min(self._round_trip_samples)):
            return True
        if len(self._held) >= _MAX_LEASES_AHEAD // num_sources:
            return False
        return self.num_ahead < self._find_reserve(ignores_epochs)

    def _find_reserve(self, ignores_epochs: bool) -> int:
        if self._cached_reserve is None:
            self._cached_reserve = self._compute_reserve(ignores_epochs)
        return self._cached_reserve

    def _compute_reserve(self, ignores_epochs: bool) -> int:
        """Returns the number of samples to hold for an outage.

        A script may stop at the end of an epoch, and would never reach a dead learner's samples if
        they were queued behind those of the next. The reserve is therefore at most this learner's
        usual share of what remains to be leased of the epoch. It depends only on what a snapshot
        saves, so a restored fleet divides the data as before.
        """
        reserve = _RESERVE_PER_SAMPLE * sum(x.stop - x.start for x in self._used_up)
        if ignores_epochs or not self.length or not reserve:
            return reserve
        return min(reserve, self._estimate_share_of_rest())

    def _estimate_share_of_rest(self) -> int:
        """Returns how many of the epoch's unleased samples would fall to this learner.

        Its fraction is that of its own claims among all positions from their first to their last.
        """
        leases = self.claims
        first = min(x.epoch * self.length + x.start for x in leases)
        last = max(x.epoch * self.length + x.stop for x in leases)
        num_own = sum(x.stop - x.start for x in leases)
        num_remaining = -last % self.length  # From `last` to the end of its epoch.
        margin = 1 if self.name == UNNAMED else _SHARE_MARGIN
        return num_remaining * num_own // (margin * (last - first))

    def choose_length(
        self, settings: RunSettings, num_sources: int, *, ignores_epochs: bool
    ) -> int:
        """Returns the number of samples to ask for in the next lease.

        A lease lasts for a step, a fixed part of a sync, and two round trips. The leader's records
        then stay small, and leases arrive faster than they are used. The shorter of the last round
        trips counts, so that one stall of the leader changes nothing.
        """
        num_steps = max(settings.sync_interval / _LEASES_PER_SYNC, 1)
        # `data_lease_length` counts only up to this bound. Otherwise a slow learner holds the end
        # of an epoch for many syncs, while the others already repeat the source.
        most = self._find_reserve(ignores_epochs) / _MIN_LEASES_IN_RESERVE
        for_reserve = min(settings.data_lease_length * self.share, most)
        length = max(
            self.per_step * num_steps, _WITH_SPARE * min(self._round_trip_samples), for_reserve, 1
        )
        if num_sources > 1 and self._used_up:
            per_sync = self.per_step * settings.sync_interval
            length = max(
                length, self._choose_length_in_mixture(num_sources, per_sync, ignores_epochs)
            )
        return min(math.ceil(length), MAX_LEASE_SAMPLES)

    def _choose_length_in_mixture(
        self, num_sources: int, per_sync: float, ignores_epochs: bool
    ) -> float:
        """Returns the length at which all sources together need as few leases as one source.

        Args:
            num_sources: the sources of the mixture.
            per_sync: the samples that this learner takes from this source in one sync.
            ignores_epochs: whether the lease may exceed this learner's part of the current epoch.
        """
        # The factor staggers the ends of the leases, so that not all are renewed at once.
        factor = 0.5 + zlib.crc32(self.name.encode()) / 2**32
        wanted = factor * per_sync * num_sources / _LEASES_PER_SYNC
        if ignores_epochs or not self.length:
            return wanted
        own_rest = self._estimate_share_of_rest()
        # The lease and its spare must fit into this learner's part of the rest of the epoch.
        length = min(wanted, own_rest / _WITH_SPARE)
        # That part shrinks if other learners join or speed up. A lease therefore lasts longer than
        # one sync only if it is small beside that part.
        longest_safe = max(per_sync, own_rest / _MIN_LEASES_IN_RESERVE)
        return min(length, longest_safe)

    def on_requested(self) -> None:
        """Begins to measure a round trip."""
        self._handed_at_request = self.num_handed

    def on_answered(self) -> None:
        """Records how many samples were handed out since `on_requested`."""
        self._round_trip_samples.append(self.num_handed - self._handed_at_request)

    def add(self, lease: Lease) -> None:
        """Adds a lease from the synchronizer. Raises MALFORMED if it is invalid."""
        newest = max((x.lease.lease_id for x in self._held if not x.is_lost), default=0)
        if not newest < lease.lease_id or not lease.start < lease.stop:
            raise DilocoError(Reason.MALFORMED, f"received an invalid data lease: {lease}")
        if self.name == UNNAMED and 0 < self.length < lease.stop:
            raise DilocoError(
                Reason.MALFORMED, f"leased {lease} of data with {self.length} samples"
            )
        self._held.append(_HeldLease(lease, handed_to=lease.start, trained_to=lease.start))
        self.num_ahead += lease.stop - lease.start
        self._cached_reserve = None

    @property
    def claims(self) -> list[Lease]:
        """The leases that may still have unmerged samples, in order."""
        return [*self._used_up, *(x.lease for x in self._held if not x.is_lost)]

    @property
    def has_reserve(self) -> bool:
        """Whether `drop_reserve` would return anything."""
        return self.num_ahead > 1

    def drop_reserve(self) -> list[Lease]:
        """Removes and returns what is not handed out, and asks for no more until the next batch.

        One sample stays, so that the claims at the next join include a lease that is still open.
        From that lease, the leader can tell which older claims are settled.
        """
        unused = [x for x in self._held if not x.is_lost and x.handed_to < x.lease.stop]
        dropped = []
        for held in unused:
            stop = held.handed_to + (1 if held is unused[0] else 0)
            if stop < held.lease.stop:
                dropped.append(replace(held.lease, start=stop))
                held.lease = replace(held.lease, stop=stop)
        self._held = deque(x for x in self._held if x.lease.start < x.lease.stop)
        self.num_ahead -= sum(x.stop - x.start for x in dropped)
        self.share = 0.0
        self._cached_reserve = None
        return dropped

    def lose_all(self) -> int:
        """Marks all leases as reassigned, and returns their number."""
        num_lost = sum(not x.is_lost for x in self._held)
        self._used_up.clear()
        self.num_ahead = 0
        self._cached_reserve = 0  # The reserve grows from the used-up leases, and none is left.
        for held in self._held:
            held.is_lost = True
        self._held = deque(x for x in self._held if x.trained_to < x.handed_to)
        return num_lost

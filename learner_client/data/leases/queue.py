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
"""

import math
import zlib
from bisect import insort
from collections import deque
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.data_sources import MAX_LEASE_SAMPLES, DataSource, is_nameless
from learner_client.data.leases.samples import Run, SourceSamples
from learner_client.data.leases.values import Lease, SavedQueue, Wish

MAX_KEPT_LEASES: Final = 1024
"""The most used-up leases kept for all sources together. A leader holds no more unmerged ones."""

_MIN_KEPT_LEASES: Final = 8
_MIN_LEASES_IN_RESERVE: Final = 8
"""Leases are kept short enough that a full reserve has at least this many."""
_WITH_SPARE: Final = 2
"""One to use and one to spare, whether of leases, batches or round trips."""
_MAX_LEASES_AHEAD: Final = 256
"""The most leases in reserve, for all sources together. Every round record lists them."""
_LEASES_PER_SYNC: Final = 32
"""Leases are made long enough that one sync uses about this many, for all sources together."""
_SHARE_MARGIN: Final = 4
"""Divides the part of an epoch that a learner reserves. After a fault, a learner overestimates its
part, and the others would repeat a mixture's small sources while it still holds their samples."""
_RESERVE_PER_SAMPLE: Final = 4
"""The reserve is at most this multiple of the used-up samples, so a short run reads in order."""


class StreamPlace(NamedTuple):
    """What a learner knows of a stream.

    Attributes:
        first: the position before which it does not go back; 0 if it does.
        stop: the position at which the script's passes end; 0 until it has been there.
        estimate: the items that the stream states to have in an epoch, or 0.
        reach: the items that it keeps, and so can still give after later ones.
    """

    first: int = 0
    stop: int = 0
    estimate: int = 0
    reach: int = 0


@dataclass(slots=True)
class _HeldLease:
    """A lease with the positions up to which it has been handed out and trained."""

    lease: Lease
    handed_to: int
    trained_to: int
    is_lost: bool = False

    @property
    def is_open(self) -> bool:
        """Whether it has samples to hand out."""
        return not self.is_lost and self.handed_to < self.lease.stop


class LeaseQueue:
    """Hands out one source's leased positions in order. The lock of `LeasedData` guards it.

    Attributes:
        declared: the source as the script last declared it.
        source: the run's record of the source, or the script's declaration until there is a record.
            Its length is 0 if neither states one.
        is_recorded: whether the run has stated the length.
        run_seed: the seed that the run has recorded, or empty.
        steps_past_epoch: how many inner steps the reserve may cover if it extends into later
            epochs. None means no limit once the first epoch is over.
        share: the fraction of a batch that comes from this source, by the latest weights.
        per_batch, per_step: the samples that a batch and an inner step are expected to need.
        wanted_at: the inner step of the last batch in which it had a share.
        num_ahead: leased samples that are not handed out yet.
        num_handed: samples handed out since the process started, even if they were taken back.
        epochs: the passes over it that the script has asked for so far; 0 for no limit.
        extended_at: the calls of ``batches`` that had ended when it last asked for more.
        stream: for an endless source, what its walker has found out.
        must_return: whether the next request gives back all samples that are not handed out.
    """

    def __init__(self, declared: DataSource) -> None:
        self.name = declared.name
        self.declared = declared
        self.source = declared
        self.is_recorded = False
        self.run_seed = ""
        self.steps_past_epoch: float | None = 0.0
        self.share = 0.0
        self.per_batch = 0.0
        self.per_step = 0.0
        self.num_ahead = 0
        self.num_handed = 0
        self.wanted_at = 0
        self.epochs = 0.0
        self.extended_at = -1
        self.stream = StreamPlace()
        self.must_return = False
        self._requested_stop = 0
        self._exhausted_at = 0
        """The `stop` before which the leader had nothing left to lease, at its last answer."""
        self._samples: SourceSamples | None = None
        self._held: deque[_HeldLease] = deque()
        self._used_up: deque[Lease] = deque()
        self._by_position: list[Lease] = []
        """The leases of `_used_up`, sorted, so that a step need not search a thousand of them."""
        self._num_used_up = 0
        """The total number of samples in `_used_up`."""
        self._cached_reserve: int | None = None  # None whenever the leases have changed
        self._handed_at_request = 0
        self._round_trip_samples = deque([0, 0], maxlen=2)
        """The samples handed out during each of the last requests."""
        self._requested_length = 0
        self._refused_length = 0

    # -- describing the source ---------------------------------------------------------------------

    def declare(self, declared: DataSource) -> None:
        """Stores the script's description, which applies wherever the run has recorded nothing."""
        self.declared = declared
        is_known = self.is_recorded or self.source.length
        self._describe(self.source if is_known else declared)

    def adopt(self, recorded: DataSource) -> None:
        """Adopts what the run has recorded, in place of the script's description."""
        own = self.declared
        # If the script declared another length, its seed and demand were meant for other data.
        if own.length not in (0, *recorded.lengths) and not own.may_grow:
            self.declared = DataSource(self.name, 0)
            self.per_batch = 0.0
            self.per_step = 0.0
            self.share = 0.0
        self.run_seed = recorded.seed or self.run_seed
        self.is_recorded = True
        self._describe(recorded)

    def _describe(self, source: DataSource) -> None:
        if source.seed != (seed := self.run_seed or self.declared.seed):
            source = replace(source, seed=seed)
        if source != self.source:
            self.source = source
            self._cached_reserve = None

    @property
    def stop(self) -> int:
        """The position at which the script's passes end; 0 if they do not, or that is unknown."""
        if self.source.is_endless or not self.epochs:
            return self.stream.stop
        return self.source.find_stop(self.epochs)

    @property
    def goal(self) -> int:
        """The samples in the script's passes, by which progress is counted; 0 if unknown."""
        return round(self.epochs * self.stream.estimate) if self.source.is_endless else self.stop

    @property
    def is_exhausted(self) -> bool:
        """Whether all samples of the script's passes are merged or on lease."""
        return self._exhausted_at > 0 and self._exhausted_at == self.stop

    def make_wish(self, num_samples: int) -> Wish:
        """Returns a request for one lease."""
        first = self.stream.first
        if first:  # The leases that it holds come before the one that it asks for.
            first = max([first, *(held.lease.stop - self.stream.reach for held in self._held)])
        self._requested_stop = self.stop
        self._requested_length = self.declared.length
        if self.epochs and (per_batch := round(self.per_batch)):
            # With leases of whole steps, only one site ends a pass with a partial step.
            per_step = per_batch * max(round(self.per_step / self.per_batch), 1)
            num_samples += -num_samples % per_step
        script_seed = self.declared.seed if is_nameless(self.name) else ""
        return Wish(self._describe_wish(), num_samples, first, self.stop, script_seed)

    def _describe_wish(self) -> DataSource:
        """Returns the source for a lease request: the run's record plus the script's additions."""
        source = self.source
        own = self.declared
        if own.length < source.length or not (own.may_grow or own.given_name or own.fingerprint):
            return source
        return replace(
            source,
            length=own.length if self.awaits_growth else source.length,
            given_name=own.given_name,
            fingerprint=own.fingerprint,
            may_grow=own.may_grow,
        )

    @property
    def awaits_growth(self) -> bool:
        """Whether the script has appended samples, and still awaits the leader's answer."""
        own = self.declared
        return own.may_grow and self.source.length < own.length != self._refused_length

    @property
    def is_outgrown(self) -> bool:
        """Whether another learner has appended samples that this script's data lacks."""
        return bool(self.source.growth) and self.declared.length in self.source.lengths[:-1]

    def has_old_samples(self, num_samples: int) -> bool:
        """Whether ``num_samples`` are left, and no lease includes samples that the script lacks."""
        source = self.source
        grown_at, _ = source.growth[source.lengths.index(self.declared.length)]
        stops = (x.epoch * source.first_length + x.stop for x in self.claims)
        return self.num_ahead >= num_samples and max(stops, default=0) <= grown_at

    # -- training ----------------------------------------------------------------------------------

    def hand_out(self, num_samples: int) -> list[Run]:
        """Hands out the next positions. The caller has checked `num_ahead`."""
        self.num_handed += num_samples
        self.num_ahead -= num_samples
        runs = []
        for held in self._held:
            count = 0 if held.is_lost else min(num_samples, held.lease.stop - held.handed_to)
            if count:
                runs.append((held.lease.epoch, range(held.handed_to, held.handed_to + count)))
                held.handed_to += count
                num_samples -= count
            if not num_samples:
                break
        return runs

    def find_samples(self, *, is_shuffled: bool) -> SourceSamples:
        """Returns the map from this source's positions to samples. Using the map needs no lock."""
        source = self.source
        if source.seed and not is_shuffled:
            source = replace(source, seed="")
        if self._samples is None or self._samples.source is not source:
            self._samples = SourceSamples(source, self._samples)
        return self._samples

    def take_back(self, num_samples: int) -> None:
        """Lets up to ``num_samples`` of the newest untrained samples be handed out again.

        `num_handed` is unchanged, because it measures how fast the script draws, and must not fall.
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
            self._keep_used_up(held.popleft().lease)
            self._cached_reserve = None
            while len(self._used_up) > max(MAX_KEPT_LEASES // num_sources, _MIN_KEPT_LEASES):
                forgotten = self._used_up.popleft()
                self._by_position.remove(forgotten)
                self._num_used_up -= forgotten.stop - forgotten.start

    def _keep_used_up(self, lease: Lease) -> None:
        self._used_up.append(lease)
        insort(self._by_position, lease, key=lambda x: (x.epoch, x.start))
        self._num_used_up += lease.stop - lease.start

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

    def save(self) -> SavedQueue:
        """Returns the leases to store in a snapshot."""
        held = tuple((x.lease, x.trained_to) for x in self._held if not x.is_lost)
        return SavedQueue(used=tuple(self._used_up), held=held)

    def restore(self, saved: SavedQueue) -> None:
        """Loads the leases of a snapshot. Their untrained samples are handed out again."""
        for lease in saved.used:
            self._keep_used_up(lease)
        for lease, trained_to in saved.held:
            self._held.append(_HeldLease(lease, handed_to=trained_to, trained_to=trained_to))
            self.num_ahead += lease.stop - trained_to
        self.is_recorded = bool(saved.held)  # The leader leases only what it has recorded.
        self._cached_reserve = None

    # -- leasing -----------------------------------------------------------------------------------

    def runs_low(self, num_sources: int) -> bool:
        """Whether to ask for another lease.

        The queue needs two open leases, and samples for two batches and two round trips to the
        leader. Beyond that it fills the reserve, up to a limit on the number of leases.
        """
        held = self._held
        # Leases are used in order, so the open ones are the last.
        if len(held) < _WITH_SPARE or not held[-_WITH_SPARE].is_open:
            return True
        if self.num_ahead < _WITH_SPARE * max(self.per_batch, min(self._round_trip_samples)):
            return True
        if len(held) >= _MAX_LEASES_AHEAD // num_sources:
            return False
        return self.num_ahead < self._find_reserve()

    def _find_reserve(self) -> int:
        """Returns the number of samples to hold for an outage.

        A script may stop at the end of an epoch, and would never reach a dead learner's samples if
        they were queued behind the next epoch's. The reserve is therefore at most this learner's
        usual share of the epoch's unleased samples. For a single source, it depends only on what a
        snapshot saves, so a restored fleet divides the data as before.
        """
        if self._cached_reserve is None:
            reserve = _RESERVE_PER_SAMPLE * self._num_used_up
            self._cached_reserve = reserve and int(min(reserve, self._estimate_share_of_rest()))
        return self._cached_reserve

    def _estimate_share_of_rest(self) -> float:
        """Estimates how many more samples this learner would be leased before the script may stop.

        It assumes that the learner keeps its fraction of the data so far: the size of its claims,
        divided by the span from their first position to their last.
        """
        source = self.source
        steps = self.steps_past_epoch
        if steps == math.inf or not source.length:
            return math.inf
        if source.is_endless:  # Any step may be the last of its epoch.
            steps = steps or self.num_handed / max(self.per_step, 1)
            return steps * self.per_step / _SHARE_MARGIN
        held = [x.lease for x in self._held if not x.is_lost]
        leases = self._by_position[:1] + self._by_position[-1:] + held
        first = min(x.epoch * source.first_length + x.start for x in leases)
        last = max(x.epoch * source.first_length + x.stop for x in leases)
        epoch, end = source.find_epoch(last)
        if steps is None and epoch:
            return math.inf
        if self.share == 1 and not epoch:  # A peer would repeat the data before all of it is read.
            steps = 0
        num_own = self._num_used_up + sum(x.stop - x.start for x in held)
        margin = 1 if source.leases_end_with_epoch else _SHARE_MARGIN
        of_epoch = (end - last) * num_own // (margin * (last - first))
        return max(of_epoch, (steps or 0) * self.per_step / _SHARE_MARGIN)

    def choose_length(self, settings: RunSettings, num_sources: int) -> int:
        """Returns the number of samples to ask for in the next lease.

        A lease is long enough for one step, for a fixed part of a sync, and for two round trips.
        The leader's records then stay small, and leases arrive faster than they are used. The
        shorter of the last two round trips counts, so that one stall of the leader changes nothing.
        """
        for_steps = self.per_step * max(settings.sync_interval / _LEASES_PER_SYNC, 1)
        for_setting = settings.data_lease_length * self.share
        # `data_lease_length` counts only up to this bound. Otherwise a slow learner holds the end
        # of an epoch for many syncs, while the others already repeat the source.
        for_reserve = min(for_setting, self._find_reserve() / _MIN_LEASES_IN_RESERVE)
        length = max(for_steps, _WITH_SPARE * min(self._round_trip_samples), for_reserve, 1)
        if num_sources > 1 and self._used_up:
            per_sync = self.per_step * settings.sync_interval
            full_reserve = _MAX_LEASES_AHEAD * max(for_steps, for_setting)
            in_mixture = self._choose_length_in_mixture(num_sources, per_sync, full_reserve)
            length = max(length, in_mixture)
        return min(math.ceil(length), MAX_LEASE_SAMPLES)

    def _choose_length_in_mixture(
        self, num_sources: int, per_sync: float, full_reserve: float
    ) -> float:
        """Returns a lease length that gives a mixture the lease count and reserve of one source.

        This learner draws ``per_sync`` samples from this source in one sync. ``full_reserve``
        samples would last as long as the reserve of a single source.
        """
        # The factor staggers the ends of the leases, so that not all are renewed at once.
        factor = 0.5 + zlib.crc32(self.name.encode()) / 2**32
        num_unused = max(_MAX_LEASES_AHEAD // num_sources, _WITH_SPARE) - 1
        for_outage = min(full_reserve, _RESERVE_PER_SAMPLE * self.num_handed) / num_unused
        wanted = max(factor * per_sync * num_sources / _LEASES_PER_SYNC, for_outage)
        own_rest = self._estimate_share_of_rest()
        # The lease and its spare must fit into this learner's part of the rest of the epoch.
        length = min(wanted, own_rest / _WITH_SPARE)
        # That part shrinks if other learners join or speed up. A lease may therefore last longer
        # than one sync only if it is small compared with that part.
        longest_safe = max(per_sync, own_rest / _MIN_LEASES_IN_RESERVE)
        return min(length, longest_safe)

    def on_requested(self) -> None:
        """Begins to measure a round trip."""
        self._handed_at_request = self.num_handed

    def on_answered(self, *, has_lease: bool) -> None:
        """Records the samples handed out since `on_requested`, and what the leader has refused."""
        self._exhausted_at = 0 if has_lease else self._requested_stop
        is_refused = self.source.length < self._requested_length
        self._refused_length = self._requested_length if is_refused else 0
        self._round_trip_samples.append(self.num_handed - self._handed_at_request)

    def add(self, lease: Lease) -> None:
        """Adds a lease from the synchronizer. Raises MALFORMED if it is invalid."""
        newest = next((x.lease.lease_id for x in reversed(self._held) if not x.is_lost), 0)
        if not newest < lease.lease_id or not lease.start < lease.stop:
            raise DilocoError(Reason.MALFORMED, f"received an invalid data lease: {lease}")
        length = self.source.first_length
        if self.source.leases_end_with_epoch and 0 < length < lease.stop:
            raise DilocoError(Reason.MALFORMED, f"leased {lease} of data with {length} samples")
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
        """Removes and returns the samples not yet handed out. Leasing pauses until the next batch.

        One sample stays, so that the claims at the next join include a lease that is still open.
        From that lease, the leader can tell which older claims are settled. After `must_return`,
        none stays, because no step might ever train it.
        """
        num_kept = 0 if self.must_return else 1
        self.must_return = False
        self._exhausted_at = 0
        unused = [x for x in self._held if x.is_open]
        dropped = []
        for held in unused:
            stop = held.handed_to + (num_kept if held is unused[0] else 0)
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
        self._by_position.clear()
        self._num_used_up = 0
        self.num_ahead = 0
        self._exhausted_at = 0
        self._cached_reserve = 0  # The reserve grows from the used-up leases, and none is left.
        for held in self._held:
            held.is_lost = True
        self._held = deque(x for x in self._held if x.trained_to < x.handed_to)
        return num_lost

"""Counts the samples that the training has consumed from this library's samplers and streams.

Here a source is the data behind a ``FleetBatchSampler``, ``ShardedStream`` or ``ShardedDataset``.
Each such object begins at its source's count, so it continues where the previous object stopped, in
this process or after a restart.

A sample is *drawn* when it leaves that object, *given* when ``learner.batches`` yields it to the
script, and *consumed* when an inner step has trained on it. Only consumed samples count, because a
restart would otherwise leave out the samples that a loader had prefetched.
"""

import contextlib
import functools
import os
import threading
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Self

import psutil
import torch
from torch.utils.data import get_worker_info

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.values.data_sources import DataSource, check_num_sources
from learner_client.data.mixture import check_same_length, list_other_orders
from learner_client.data.record import SourceCount
from learner_client.private_names import Warn

_MAX_SOURCES: Final = 32
_MAX_AHEAD_STEPS: Final = 2048
"""No loader prefetches the samples of this many steps."""
_CHECKSUM_RANGE: Final = 1 << 32
_MAX_DRAWN_NAMES: Final = 1 << 22

# The layout of a meter's shared tensor: the draws of each worker, and then three single values.
_NUM_WORKER_SLOTS: Final = 64
_ITERATION_SLOT: Final = _NUM_WORKER_SLOTS
"""Rises whenever the stream is iterated anew."""
_WORKER_PID_SLOT: Final = _NUM_WORKER_SLOTS + 1
"""The process id of one of the loader's workers that draw, or 0 without workers."""
_CONSUMED_SLOT: Final = _NUM_WORKER_SLOTS + 2
"""Holds the samples consumed from the source up to the last step."""

# Every meter of the process. A meter cannot register with its learner: a stream may be made before
# the learner exists, and afterwards run only in a loader's workers.
_METERS: Final[weakref.WeakSet[SourceMeter]] = weakref.WeakSet()
_METERS_LOCK: Final = threading.Lock()

_STAGGERED: Final = 1
"""A named count's ``contents`` is this value if `NamedCounts.are_ranks_staggered`, or else 0."""


class NamedCounts:
    """Counts the samples that a rank has consumed from each named data set of a mixture.

    This serves runs with fixed data shards, in which each rank reads one share of every source. The
    counts are stored beside the counts of whole samplers and streams. Each count's label holds the
    source's length, seed and blocks, so a restart or another mixture continues the source in its
    recorded order.

    Attributes:
        counts: by name, as of the last inner step.
        are_ranks_staggered: whether each rank of an island begins at another point of the blend.
            In a run that release 0.7.0 began, all ranks keep choosing the same sources.
    """

    def __init__(self, warn: Warn) -> None:
        self.counts: dict[str, SourceCount] = {}
        self.are_ranks_staggered = True
        self._sources: dict[str, DataSource] = {}
        self._warn_once = functools.cache(warn)

    @property
    def listed(self) -> list[DataSource]:
        """The sources that were loaded or declared."""
        return list(self._sources.values())

    def load(self, counts: Iterable[SourceCount]) -> list[SourceCount]:
        """Loads the stored counts that belong to named sources, and returns the others."""
        self.counts = {}
        others = []
        for count in counts:
            if source := DataSource.from_label(count.name):
                self._sources[source.name] = source
                self.counts[source.name] = count
            else:
                others.append(count)
        self.are_ranks_staggered = all(x.contents == _STAGGERED for x in self.counts.values())
        return others

    def declare(self, declared: list[DataSource]) -> list[DataSource]:
        """Registers new sources, and returns each source as it was first recorded, with that seed.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` for another length, or too many sources.
        """
        check_num_sources([*self._sources, *(x.name for x in declared)])
        for own in declared:
            recorded = self._sources.setdefault(own.name, own)
            check_same_length(own, recorded.length)
            for _, message in list_other_orders(own, recorded, recorded.seed):
                self._warn_once(Reason.SEED_DIFFERS, message)
            if own.given_name and own.name not in self.counts:
                self._warn_once(
                    Reason.SOURCES_UNNAMED,
                    f"source {own.name!r} begins at its first sample, because only leased data can "
                    "continue under a name. With fixed shards, name the data from the start",
                )
        return [self._sources[x.name] for x in declared]

    def count_consumed(self, name: str, num_shares: int) -> int:
        """Returns the samples of this rank's share of a source that the steps so far consumed."""
        return self.counts[name].per_share(num_shares) if name in self.counts else 0

    def on_step(self, amounts: Mapping[str, int], num_shares: int) -> None:
        """Adds the samples that an inner step has consumed, by the name of their source."""
        # `per_step` extrapolates a count after a restart, so it is 0 for sources left unread.
        counts = {name: x._replace(per_step=0) for name, x in self.counts.items()}
        for name, amount in amounts.items():
            total = self.count_consumed(name, num_shares) + amount
            contents = _STAGGERED if self.are_ranks_staggered else 0
            label = self._sources[name].label
            counts[name] = SourceCount(label, contents, num_shares, total, per_step=amount)
        self.counts = counts


@dataclass(eq=False)
class SourceMeter:
    """Measures how many samples each inner step consumes from one sampler or stream object.

    Args:
        name: identifies the source in the stored record.
        per_step: the samples per inner step that the script has declared.
        locate: returns the learner's counts and the number of shares. It raises ``UsageError``
            until the learner has joined its run.
        contents: a checksum of the source's files or parts, or 0 if they are unknown.
        may_use_workers: whether a loader's workers may draw the samples.

    Attributes:
        num_ahead: samples that ``batches`` has given, but that this step does not train on.
        measured_per_step: the samples consumed by the smaller of the last two steps.
        is_unobserved: whether only other threads or workers read it, so that the last step's amount
            is an estimate.
        drawn_names: for a mixture, the source of each drawn sample that is not consumed yet.
    """

    name: str
    per_step: int
    locate: Callable[[], tuple[SourceCounts, int]]
    contents: int = 0
    may_use_workers: bool = False

    def __post_init__(self) -> None:
        self.num_ahead = 0
        self.measured_per_step = 0
        self.is_unobserved = False
        self.drawn_names: deque[str] = deque(maxlen=_MAX_DRAWN_NAMES)
        self._slots = torch.zeros(_CONSUMED_SLOT + 1, dtype=torch.int64, device="cpu")
        if self.may_use_workers:
            self._slots.share_memory_()  # type: ignore[no-untyped-call]
        self._drawing_thread: int | None = None
        self._giving_thread: int | None = None
        self._num_given = 0
        self._num_drawn_in_process = 0
        self._iteration = 0
        self._begin_iteration()
        with _METERS_LOCK:
            _METERS.add(self)

    def __getstate__(self) -> dict[str, Any]:
        """Leaves out the learner, whose threads cannot go to a spawned worker."""
        return vars(self) | {"locate": None}

    def __deepcopy__(self, _memo: object) -> Self:
        """The copy of a stream still reads the same source."""
        return self

    def _begin_iteration(self) -> None:
        self._total_drawn = 0
        self._total_consumed = 0
        self._num_maybe_prefetched = 0
        self._last_amount = 0

    def restart(self) -> int:
        """Resets the draws when a stream is iterated anew. Returns the count from `publish`.

        Persistent workers need that count, because their copy of the learner is an old one.
        """
        slots = self._slots.numpy()
        slot = _own_slot()
        slots[slot] = 0
        self._num_drawn_in_process = 0
        if slot == 0:  # Every worker calls this method, and the first counts for all.
            slots[_ITERATION_SLOT] += 1
        return int(slots[_CONSUMED_SLOT])

    def on_drawn(self, num_samples: int) -> None:
        """Counts samples that have left the source, in any thread or worker."""
        slots = self._slots.numpy()
        if not self._num_drawn_in_process:
            # Only a worker that draws lives as long as its loader. One without data ends at once.
            slots[_WORKER_PID_SLOT] = 0 if get_worker_info() is None else os.getpid()
        slots[_own_slot()] += num_samples
        self._num_drawn_in_process += num_samples
        self._drawing_thread = threading.get_ident()

    def on_given(self, num_samples: int) -> None:
        """Counts samples that ``batches`` has given to the script."""
        self._num_given += num_samples
        self._giving_thread = threading.get_ident()

    def end_step(self) -> int:
        """Returns the samples that the step has consumed. Call it on the training thread.

        - If other threads or workers draw, their pace says nothing about this step. The step counts
          the declared amount, or fewer if fewer were drawn. Once the workers have ended, it counts
          nothing, unless it is their first step, as after ``next(iter(loader))``.
        - The first step also fills the loader's prefetch queue. It counts the given samples, or
          else at most the declared amount. So does a step in which this process has drawn nothing.
        - In later steps that queue keeps its length, so they consume as much as they draw.
        """
        slots = self._slots.numpy()
        if self._iteration != slots[_ITERATION_SLOT]:
            self._iteration = int(slots[_ITERATION_SLOT])
            self._begin_iteration()
            self._giving_thread = self._giving_thread if self._num_given else None
        self._total_drawn = int(slots[:_NUM_WORKER_SLOTS].sum())
        num_drawn = self._num_drawn_in_process
        self._num_drawn_in_process = 0
        num_given = max(self._num_given - self.num_ahead, 0)
        self._num_given -= num_given
        is_first = not self._total_consumed
        num_late = 0
        drawing_thread = None if slots[_WORKER_PID_SLOT] else self._drawing_thread
        self.is_unobserved = threading.get_ident() not in (drawing_thread, self._giving_thread)
        if self.is_unobserved:
            # A worker's exit means that its loader has dropped its prefetched batches.
            pid = int(slots[_WORKER_PID_SLOT])
            is_abandoned = not is_first and pid and not psutil.pid_exists(pid)
            amount = 0 if is_abandoned else max(min(self.per_step, self.num_uncounted), 0)
        elif is_first or not num_drawn:
            amount = num_given or min(num_drawn, self.per_step)
            self._num_maybe_prefetched += 0 if num_given else num_drawn - amount
        else:
            amount = num_drawn
            # If this step exceeds the declared amount, the first one did so too. Add that now.
            num_late = min(self._num_maybe_prefetched, max(amount - self.per_step, 0))
            self._num_maybe_prefetched = 0
        self.measured_per_step = amount if is_first else min(amount, self._last_amount)
        self._last_amount = amount
        self._total_consumed += amount + num_late
        return amount + num_late

    @property
    def num_uncounted(self) -> int:
        """The samples that were drawn up to the last step, but do not count as consumed."""
        return self._total_drawn - self._total_consumed

    def publish(self, num_samples: int) -> None:
        """Writes the source's count to shared memory, where the workers read it."""
        self._slots.numpy()[_CONSUMED_SLOT] = num_samples


class SourceCounts:
    """One rank's counts of all sources.

    Attributes:
        counts: as of the last inner step, with the most recently read source last.
        named: the counts of the sources within mixtures.
    """

    def __init__(self, warn: Warn) -> None:
        self.counts: list[SourceCount] = []
        self.named = NamedCounts(warn)
        self._warn = functools.partial(warn, Reason.DATA_NOT_RESUMED)
        self._warn_once = functools.cache(self._warn)
        self._unrecorded_steps = 0
        self._is_first_step = True
        self._opened: set[SourceMeter] = set()
        """Keeps the meters of short-lived loaders until the end of the step."""

    def load(self, counts: list[SourceCount], *, unrecorded_steps: int) -> None:
        """Loads the counts of the learner's previous process.

        ``unrecorded_steps`` are earlier steps without counts. Each is assumed to have consumed the
        declared amount from the script's present sources.
        """
        self.counts = self.named.load(counts)
        self._unrecorded_steps = unrecorded_steps

    def to_record(self) -> list[SourceCount]:
        """Returns the counts in the form that `load` reads."""
        return [*self.named.counts.values(), *self.counts]

    def samples_before(self, meter: SourceMeter, num_shares: int) -> int:
        """Returns the samples of this rank's share of a source that the steps so far consumed."""
        self._opened.add(meter)
        old = self.recorded(meter)
        return self._unrecorded_steps * meter.per_step if old is None else old.per_share(num_shares)

    def recorded(self, meter: SourceMeter) -> SourceCount | None:
        """Returns the count of a meter's source, or None if the source is new.

        If the record has a count for each batch size, it prefers the newest with the meter's
        ``per_step``.
        """
        same = [x for x in reversed(self.counts) if _is_same_source(x, meter)]
        return min(same, key=lambda count: count.per_step != meter.per_step, default=None)

    def on_step(self) -> None:
        """Ends the step of all meters, adds their amounts to `counts`, and publishes the totals."""
        steps = [(x.end_step(), x, num_shares) for x, num_shares in self._list_own_meters()]
        active = [meter for amount, meter, _ in steps if amount]
        # These sources fed the previous process, but not the first step of this one.
        earlier = (x for x in self.counts if x.per_step and self._is_first_step)
        dropped = [x.name for x in earlier if not any(_is_same_source(x, own) for own in active)]
        updated: list[SourceCount] = []
        # Several objects of one source all begin at its count, so only the furthest one adds to it.
        for amount, meter, num_shares in sorted(steps, key=lambda step: -step[0]):
            is_updated = any(_is_same_source(x, meter) for x in updated)
            if (amount or self._unrecorded_steps) and not is_updated:
                # A new mixture continues the named sources of an earlier one.
                self._warn_of_repeats(meter, num_shares, [] if meter.drawn_names else dropped)
                total = self.samples_before(meter, num_shares) + amount
                per_step = meter.measured_per_step
                updated.append(SourceCount(meter.name, meter.contents, num_shares, total, per_step))
                self.counts = [x for x in self.counts if not _is_same_source(x, meter)]
        # A `per_step` of 0 marks the sources that this step has not read.
        self.counts = [*(x._replace(per_step=0) for x in self.counts), *updated][-_MAX_SOURCES:]
        self._unrecorded_steps = 0
        self._is_first_step = False
        for _, meter, num_shares in steps:
            meter.publish(self.samples_before(meter, num_shares))
        self._opened.clear()
        self._count_named(steps)

    def _count_named(self, steps: Sequence[tuple[int, SourceMeter, int]]) -> None:
        """Divides what the step has consumed from mixtures among their sources."""
        amounts: Counter[str] = Counter()
        num_shares = 1
        for amount, meter, own_shares in steps:
            if names := meter.drawn_names:
                # ``|=`` keeps the maximum: as in `on_step`, only the furthest reader counts.
                amounts |= Counter(names.popleft() for _ in range(min(amount, len(names))))
                num_shares = own_shares
        self.named.on_step(amounts, num_shares)

    def _list_own_meters(self) -> list[tuple[SourceMeter, int]]:
        """Returns the meters that belong to this learner, with their numbers of shares."""
        with _METERS_LOCK:
            meters = list(_METERS)
        own = []
        for meter in meters:
            with contextlib.suppress(UsageError):  # Its learner has not joined, or leases its data.
                counts, num_shares = meter.locate()
                if counts is self:
                    own.append((meter, num_shares))
        return own

    def _warn_of_repeats(self, meter: SourceMeter, num_shares: int, dropped: list[str]) -> None:
        """Warns if a source may repeat samples. ``dropped`` names those that are no longer read."""
        old = self.recorded(meter)
        if old is None and dropped:
            self._warn(
                f"{meter.name} begins at its first sample, because the earlier process read other "
                f"data: {', '.join(dropped)}. To continue that, keep a sampler's length and seed, "
                "and a stream's files or name",
            )
        if old is not None and old.num_shares != num_shares:
            self._warn(
                f"{meter.name} is divided into {num_shares} shares instead of {old.num_shares}. "
                "It continues at its count of samples in another order, so this epoch repeats "
                "some; data_mode = leases avoids that",
            )
        is_mixture = meter.contents >= _CHECKSUM_RANGE  # See `combine_checksums`.
        if old is not None and is_mixture and old.contents != meter.contents:
            doubt = (
                "its parts were mixed differently or had other URLs, so samples may be repeated or "
                "left out"
                if old.contents
                else "that count names no files, and may be that of another mixture"
            )
            self._warn(
                f"{meter.name} continues after {old.num_samples:,} samples, but {doubt}; to begin "
                "at its first sample, give it a name",
            )
        if meter.is_unobserved and meter.num_uncounted > _MAX_AHEAD_STEPS * meter.per_step:
            self._warn_once(
                f"the steps read far more than the declared {meter.per_step} samples each from "
                f"{meter.name}, so a restart would repeat data; correct samples_per_step or "
                "batches_per_step, or read the loader through batches()",
            )


def combine_checksums(files: int, mixing: int) -> int:
    """Returns the ``contents`` of a mixture from two CRC-32s.

    Only the files identify the source, because beginning anew after a change of the weights would
    repeat all the data so far. A change of the mixing only causes a warning.
    """
    # The 1 keeps the high part above 0, by which a mixture is recognized.
    return (mixing + 1) * _CHECKSUM_RANGE + files


def files_of(contents: int) -> int:
    """Returns the part of ``contents`` that covers the files; see `combine_checksums`."""
    return contents % _CHECKSUM_RANGE


def _is_same_source(count: SourceCount, meter: SourceMeter) -> bool:
    are_known = count.contents and meter.contents
    has_same_files = files_of(count.contents) == files_of(meter.contents)
    return count.name == meter.name and (has_same_files or not are_known)


def _own_slot() -> int:
    worker = get_worker_info()
    return 0 if worker is None else worker.id % _NUM_WORKER_SLOTS

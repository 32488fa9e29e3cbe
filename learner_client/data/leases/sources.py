"""Matches the data that a script asks for with the sources that the run has recorded.

The run records each source's length and shuffle seed once, and all learners follow that record.
Otherwise the same leased range would mean different samples to each learner.

A script names its data sets, or gives only a length. The first *nameless* data becomes the run's
default source, whose name is `UNNAMED`. Other nameless data becomes a *separate* source, with a
generated name such as ``unnamed-7000``. A length of 0 means unknown or endless data, and an empty
seed means no shuffle.
"""

from __future__ import annotations

from collections.abc import Sequence

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.values.counts import MAX_COUNT
from decoupled_diloco.values.data_sources import BY_LENGTH, UNNAMED, DataSource, check_num_sources
from learner_client.data.leases.queue import LeaseQueue
from learner_client.data.mixture import (
    check_same_length,
    describe_other_blocks,
    describe_other_seed,
)
from learner_client.data.order import is_slow_to_begin
from learner_client.private_names import Warn


def check_length(length: int, leased: int) -> None:
    """Raises ``CONFIG_CONFLICT`` unless a script's data has the length that the run leases."""
    if length != leased:
        theirs = f"{leased} samples" if leased else "endless data"
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"the run leases {theirs}, the data has {length}; give every learner the same data "
            f"set, or serve a new run with data_length = {length}",
        )


class LeasedSources:
    """One learner's queues of leases, one for each source. The lock of `LeasedData` guards them.

    Args:
        warn: raises a warning in the run.

    Attributes:
        queues: by name, the unnamed source and those that this process has asked for.
        leader_has_sources: whether the leader records named sources and grants leases of a
            requested length. An older leader leases only the unnamed source.
    """

    def __init__(self, warn: Warn) -> None:
        self.unnamed = LeaseQueue(DataSource(UNNAMED, 0))
        self.queues = {UNNAMED: self.unnamed}
        self.leader_has_sources = False
        self._warn = warn
        self._warned: set[tuple[Reason, str]] = set()
        self._listed_at_join: dict[str, DataSource] = {}
        """The run's sources as the leader listed them when this learner last connected."""
        self._last_nameless: LeaseQueue | None = None

    @property
    def has_named(self) -> bool:
        """Whether the run or this process is known to have a named source."""
        return len(self.queues) > 1 or any(name != UNNAMED for name in self._listed_at_join)

    @property
    def count(self) -> int:
        """The number of sources that this process uses, and at least 1."""
        num_named = len(self.queues) - 1
        draws_unnamed = self.unnamed.share > 0  # Its queue exists even if no batch uses it.
        return max(num_named + draws_unnamed, 1)

    @property
    def _is_unnamed_taken(self) -> bool:
        """Whether the unnamed source has a length, or the run has recorded it as endless."""
        return bool(self.unnamed.length) or self.unnamed.is_recorded

    def on_joined(self, recorded: Sequence[DataSource] | None, data_length: int) -> None:
        """Adopts the sources that the leader has listed in its answer to a join.

        Args:
            recorded: the run's sources, or None from a leader of an earlier release.
            data_length: that of the unnamed source, or 0 while a script may still replace it.
        """
        self.unnamed.length = data_length or self.unnamed.length
        self.leader_has_sources = recorded is not None
        self._listed_at_join = {source.name: source for source in recorded or ()}
        for name in self.queues.keys() & self._listed_at_join.keys():
            if name != UNNAMED or data_length:
                self.queues[name].adopt(self._listed_at_join[name])

    def open(self, source: DataSource) -> LeaseQueue:
        """Returns the queue of a source, which it adds if necessary."""
        queue = self.queues.get(source.name)
        if queue is None:
            queue = self.queues[source.name] = LeaseQueue(source)
            if source.name in self._listed_at_join:
                queue.adopt(self._listed_at_join[source.name])
        queue.own_seed = source.seed
        return queue

    def find_named(self, declared: Sequence[DataSource]) -> list[LeaseQueue]:
        """Returns the queues of named sources. Raises ``CONFIG_CONFLICT`` if they do not fit."""
        if not self.leader_has_sources:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                "the synchronizer's release cannot lease named sources; upgrade it to 0.7.0 or "
                "later",
            )
        if new := {x.name for x in declared if x.name not in self.queues}:
            check_num_sources([*new, *self.queues, *self._listed_at_join])
        return [self._open_and_check(source) for source in declared]

    def find_by_length(self, length: int, shuffle_seed: int | None, shortest: float) -> LeaseQueue:
        """Returns the queue of data without a name. See `LeasedData.indices` for the errors.

        The unnamed source's leases end with its epochs. Data of fewer samples than the ``shortest``
        lease that its batches need therefore becomes a source of its own.
        """
        if not 0 <= length <= MAX_COUNT:
            raise UsageError(
                Reason.CONFIG_INVALID, f"length is {length}; give the samples of the data set"
            )
        seed = "" if shuffle_seed is None else str(int(shuffle_seed))
        num_samples = length or self.unnamed.length
        separate = DataSource(f"{BY_LENGTH}{num_samples}", num_samples, seed)
        if (
            num_samples
            and self.leader_has_sources
            and (num_samples < shortest or self._is_separate(separate))
        ):
            return self.find_named([separate])[0]
        unnamed = self.unnamed
        if not self._is_unnamed_taken:
            unnamed.length = length
        if length:
            check_length(length, unnamed.length)
        if seed and not unnamed.length:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                "endless data cannot be shuffled: pass the length of the data set in a new run, "
                "or leave out shuffle_seed",
            )
        return self._open_and_check(DataSource(UNNAMED, unnamed.length, seed))

    def _is_separate(self, source: DataSource) -> bool:
        """Whether nameless data becomes the separate ``source``, instead of the unnamed one."""
        if source.name in self.queues or source.name in self._listed_at_join:
            return True
        if self._is_unnamed_taken:
            return source.length != self.unnamed.length
        # A run that began at another run's snapshot lists that run's unnamed source, which a script
        # may still replace. Data of the same length continues it.
        inherited = self._listed_at_join.get(UNNAMED)
        if inherited is not None and inherited.length == source.length:
            return False
        # The unnamed source is shuffled as by `torch.randperm`, which delays the first batch at
        # some lengths. A separate source's shuffle takes constant time.
        is_shuffled = source.seed != ""
        return is_shuffled and is_slow_to_begin(source.length)

    def _open_and_check(self, declared: DataSource) -> LeaseQueue:
        queue = self.open(declared)
        check_same_length(declared, queue.length)
        if queue.run_seed not in ("", declared.seed):
            message = describe_other_seed(declared.seed, queue.run_seed)
            self.warn_once(Reason.SEED_DIFFERS, queue.run_seed, message)
        if message := describe_other_blocks(declared, queue.source):
            self.warn_once(Reason.SEED_DIFFERS, f"blocks of {queue.name}", message)
        return queue

    def on_drawn_by_length(self, queue: LeaseQueue) -> None:
        """Warns, before a batch without a name is handed out, if its length may mislead.

        That is so if this process begins with a length that is new to the run, or if it returns to
        one data set after another.
        """
        last = self._last_nameless
        self._last_nameless = queue
        is_new_source = queue.name != UNNAMED and queue.name not in self._listed_at_join
        if last is None and is_new_source:
            others = [self.unnamed.source, *self._listed_at_join.values()]
            nameless = [x for x in others if x.name in (UNNAMED, f"{BY_LENGTH}{x.length}")]
            lengths = [x.length for x in nameless if x.length not in (0, queue.length)]
            if lengths:
                self.warn_once(
                    Reason.SOURCES_UNNAMED,
                    "other",
                    f"the run has data of {lengths[0]} samples, and this script's has "
                    f"{queue.length}, so it begins as a source of its own. If both are meant to be "
                    "the same data, samples now repeat: give every learner the same data set",
                )
        elif last is not None and last is not queue and queue.num_handed:
            self.warn_once(
                Reason.SOURCES_UNNAMED,
                "in turn",
                f"data sets of {last.length} and {queue.length} samples are drawn from in turn, "
                "and only their lengths tell them apart. Give them names, as in "
                'FleetBatchSampler(learner, {"web": web, "code": code}, batch_size). Use a plain '
                "sampler for held-out data",
            )

    def warn_once(self, reason: Reason, case: str, message: str) -> None:
        """Raises a warning, unless it has done so for this reason and case."""
        if (reason, case) not in self._warned:
            self._warned.add((reason, case))
            self._warn(reason, message)

"""Matches the data that a script asks for with the sources that the run has recorded.

The run records each source's length and shuffle seed once, and all learners follow that record.
Otherwise the same leased range would mean different samples to each learner.

A script names its data sets, or gives only a length. The first *nameless* data becomes the run's
default source. Other nameless data becomes a *separate* source, with a name that is made from its
length, or from its contents if the lengths are equal. A length of 0 means unknown or endless data,
and an empty seed means no shuffle. A name that scripts give to nameless data later is only an
alias, so its leases and its order stay as they are.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from decoupled_diloco.errors import Reason, conflict, invalid
from decoupled_diloco.values.counts import MAX_COUNT
from decoupled_diloco.values.data_sources import (
    BY_CONTENTS,
    BY_LENGTH,
    UNNAMED,
    DataSource,
    check_num_sources,
    is_nameless,
)
from learner_client.data.fingerprints import are_different
from learner_client.data.leases.queue import LeaseQueue
from learner_client.data.leases.values import Lease
from learner_client.data.mixture import check_same_length, list_other_orders, other_samples_error
from learner_client.data.order import is_slow_to_begin
from learner_client.private_names import Warn


class LeasedSources:
    """One learner's queues of leases, one for each source. The lock of `LeasedData` guards them.

    Attributes:
        default: the queue of the default source, which exists before a script asks for it.
        queues: by name, the default queue and every queue that this process has asked for.
        listed: the run's sources by name, as the leader listed them when this learner connected.
        is_restart: whether this learner has trained before, in a run that is no branch.
    """

    def __init__(self, warn: Warn) -> None:
        self.default = LeaseQueue(DataSource(UNNAMED, 0))
        self.queues = {self.default.name: self.default}
        self.is_restart = False
        self._prints: dict[int, str] = {}
        self._warn = warn
        self._warned: set[tuple[Reason, str]] = set()
        self.listed: dict[str, DataSource] = {}
        self._last_nameless: LeaseQueue | None = None
        self._last_asked: object = None
        """The arguments that led to `_last_found`; None if the run's records have changed since."""
        self._last_found: list[LeaseQueue] = []

    @property
    def has_named(self) -> bool:
        """Whether the run or this process is known to have a named source."""
        return len(self.queues) > 1 or any(self.listed)  # The default's name is empty.

    @property
    def count(self) -> int:
        """The number of sources that this process uses, and at least 1."""
        return max(len(self.queues) - (not self.default.share), 1)

    @property
    def is_default_taken(self) -> bool:
        """Whether the default source has a length, or the run has recorded it as endless."""
        return bool(self.default.source.length) or self.default.is_recorded

    def on_joined(self, recorded: Sequence[DataSource], data_length: int) -> None:
        """Adopts the sources that the leader has listed in its answer to a join.

        ``data_length`` is the default source's length, or 0 while a script may still replace it.
        """
        listed = self.listed = {source.name: source for source in recorded}
        self._last_asked = None
        for name, queue in self.queues.items():
            if queue is self.default and data_length:
                queue.adopt(listed.get(name) or DataSource(name, data_length))
            elif queue is not self.default and name in listed:
                queue.adopt(listed[name])

    def describe_nameless(self, prints: Mapping[int, str]) -> None:
        """Takes the fingerprints of the next nameless data, by the samples that each covers."""
        self._prints = dict(prints)
        self._last_asked = None

    def on_answered(self, recorded: DataSource, leases: Sequence[Lease]) -> None:
        """Adopts a source and its new leases from the leader's answer to a wish."""
        queue = self.queues[recorded.name]
        if recorded != queue.source or queue.awaits_growth or not queue.run_seed:
            self._last_asked = None
        queue.adopt(recorded)
        queue.on_answered(has_lease=bool(leases))
        for lease in leases:
            queue.add(lease)

    def open(self, source: DataSource) -> LeaseQueue:
        """Returns the queue of a source, which it adds if necessary."""
        if is_new := source.name not in self.queues:
            self.queues[source.name] = LeaseQueue(source)
        queue = self.queues[source.name]
        # A script that gives the default source a name continues it, and never replaces it.
        is_continued = source.given_name and not queue.is_recorded
        if (is_new or is_continued) and source.name in self.listed:
            queue.adopt(self.listed[source.name])
        queue.declare(source)
        return queue

    def find_named(self, declared: Sequence[DataSource]) -> list[LeaseQueue]:
        """Returns the queues of named sources. Raises ``CONFIG_CONFLICT`` if they do not fit."""
        if declared != self._last_asked:
            self._last_asked = None  # An error may leave some queues with the new declaration.
            self._last_found = self._open_all(self._resolve_names(declared))
            self._last_asked = declared
        return self._last_found

    def _resolve_names(self, declared: Sequence[DataSource]) -> list[DataSource]:
        """Returns the sources under their names in the run, which differ for nameless data."""
        own = {name: x.source for name, x in self.queues.items() if x.source.length}
        known = self.listed | own
        nameless = [x for x in known.values() if is_nameless(x.name) or _is_by_contents(x)]
        resolved = []
        for source in declared:
            earlier = next((x for x in nameless if x.given_name == source.name), None)
            unnamed = [x for x in nameless if not x.given_name]
            if earlier is None and source.given_name:
                earlier = _choose_continued(source, unnamed)
            elif earlier is None and source.name not in known and not _is_by_contents(source):
                earlier = self._find_same(source, declared, unnamed)
            if earlier is None:
                resolved.append(replace(source, given_name="") if source.given_name else source)
            else:
                nameless.remove(earlier)
                resolved.append(replace(source, name=earlier.name, given_name=source.name))
        if len({x.name for x in resolved}) < len(resolved):
            raise conflict("two sources continue the same data; leave one of them out")
        return resolved

    def _find_same(
        self, new: DataSource, declared: Sequence[DataSource], unnamed: list[DataSource]
    ) -> DataSource | None:
        """Returns the trained data without a name that a new name stands for, if there is any.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` if several of the declared sources might be that data.
        """
        trained = {x.name for x in self.listed.values() if x.num_merged}
        trained |= {name for name, queue in self.queues.items() if queue.num_handed}
        for earlier in unnamed:
            as_long = (x for x in declared if x.length == earlier.length)
            alike = [x for x in as_long if not are_different(x.fingerprint, earlier.fingerprint)]
            is_claimed = any(x.given_name for x in alike)
            if earlier.name not in trained or new not in alike or is_claimed:
                continue
            if len(alike) > 1:
                raise conflict(
                    f"the sources {alike[0].name!r} and {alike[1].name!r} both have the length of "
                    "data that the run has trained without a name; give the one that is this data "
                    "as Source(data, was_unnamed=True)"
                )
            return earlier
        return None

    def _open_all(self, declared: Sequence[DataSource]) -> list[LeaseQueue]:
        if new := {x.name for x in declared if x.name not in self.queues}:
            check_num_sources([*new, *self.queues, *self.listed])
        return [self._open_and_check(source) for source in declared]

    def find_by_length(self, length: int, shuffle_seed: int | None, shortest: float) -> LeaseQueue:
        """Returns the queue of data without a name. See `LeasedData.indices` for the errors.

        The default source's leases end with its epochs. Data with fewer samples than ``shortest``,
        the least lease length that its batches need, therefore becomes a separate source.
        """
        if (asked := (length, shuffle_seed, shortest)) != self._last_asked:
            self._last_asked = None
            self._last_found = [self._open_by_length(length, shuffle_seed, shortest)]
            self._last_asked = asked
        return self._last_found[0]

    def _open_by_length(self, length: int, shuffle_seed: int | None, shortest: float) -> LeaseQueue:
        if not 0 <= length <= MAX_COUNT:
            raise invalid(f"length is {length}; give the samples of the data set")
        seed = "" if shuffle_seed is None else str(int(shuffle_seed))
        default = self.default.source
        num_samples = length or default.first_length
        separate = DataSource(f"{BY_LENGTH}{num_samples}", num_samples, seed)
        fingerprint = self._prints.get(length, "")
        own = DataSource(default.name, num_samples, seed, fingerprint=fingerprint)
        old = default if default.fingerprint else self.listed.get(default.name, default)
        if num_samples == old.length and are_different(own.fingerprint, old.fingerprint):
            # If two sites have raced for the default source, the other one needs this lease.
            self.default.must_return |= bool(self.default.share)
            name = BY_CONTENTS + own.fingerprint.partition(":")[2]
            return self._open_all([replace(own, name=name)])[0]
        if self._has_default_grown(separate):
            return self._open_and_check(replace(own, may_grow=True))
        if num_samples and (num_samples < shortest or self._is_separate(separate)):
            return self._open_all([separate])[0]
        if self.is_default_taken and num_samples not in default.lengths:
            leased = f"{default.length} samples" if default.length else "endless data"
            raise conflict(
                f"the run leases {leased}, the data has {num_samples}; give every learner the same "
                f"data set, or serve a new run with data_length = {num_samples}"
            )
        if seed and not num_samples:
            raise conflict(
                "endless data cannot be shuffled: pass the length of the data set in a new run, "
                "or leave out shuffle_seed"
            )
        return self._open_and_check(own)

    def _has_default_grown(self, source: DataSource) -> bool:
        """Whether nameless data is the default source with further samples at its end.

        Only a restarted script's first data can be. Its old part must be unchanged, as far as the
        samples can be compared.
        """
        old = self.listed.get(self.default.name)
        is_first = not any(queue.num_handed for queue in self.queues.values())
        is_new = source.name not in self.listed
        if not (self.is_restart and is_first and is_new and old and old.num_merged):
            return False
        is_changed = are_different(self._prints.get(old.length, ""), old.fingerprint)
        return self.default.source.length < source.length and not is_changed

    def _is_separate(self, source: DataSource) -> bool:
        """Whether nameless data becomes the separate ``source``, instead of the default one."""
        if source.name in self.queues or source.name in self.listed:
            return True
        if self.is_default_taken:
            return source.length not in self.default.source.lengths
        # A run that began at another run's snapshot lists that run's default source, which a script
        # may still replace. Data of the same length continues it.
        inherited = self.listed.get(self.default.name)
        if inherited is not None and source.length in inherited.lengths:
            return False
        # The default source is shuffled as by `torch.randperm`, which delays the first batch at
        # some lengths. A separate source's shuffle takes constant time.
        return bool(source.seed) and is_slow_to_begin(source.length)

    def _open_and_check(self, declared: DataSource) -> LeaseQueue:
        queue = self.open(declared)
        recorded = queue.source
        if not (queue.awaits_growth or queue.is_outgrown):
            check_same_length(declared, recorded.length)
        run_seed = "" if _is_by_contents(declared) else queue.run_seed
        for case, message in list_other_orders(declared, recorded, run_seed):
            self.warn_once(Reason.SEED_DIFFERS, case, message)
        is_other = are_different(declared.fingerprint, recorded.fingerprint)
        if is_other and declared.length == recorded.length and (declared.given_name or queue.name):
            raise other_samples_error(declared)
        return queue

    def on_drawn_by_length(self, queue: LeaseQueue) -> None:
        """Warns if telling unnamed datasets apart by their lengths may have gone wrong.

        It warns if this process begins with a length that is new to the run, or if it returns to a
        dataset after drawing from another. Call it before the batch is handed out.
        """
        last = self._last_nameless
        self._last_nameless = queue
        length = queue.source.length
        if last is None and queue is not self.default and queue.name not in self.listed:
            others = [self.default.source, *self.listed.values()]
            lengths = [x.length for x in others if is_nameless(x.name) and 0 < x.length != length]
            if lengths:
                self.warn_once(
                    Reason.SOURCES_UNNAMED,
                    "other",
                    f"the run has data of {lengths[0]} samples, and this script's has {length}, so "
                    "it begins as a source of its own. If both are meant to be the same data, "
                    "samples now repeat: give every learner the same data set, or see Source for "
                    "data that has grown",
                )
        elif last is not None and last is not queue and queue.num_handed:
            self.warn_once(
                Reason.SOURCES_UNNAMED,
                "in turn",
                f"data sets of {last.source.length} and {length} samples are drawn from in turn, "
                "and only their lengths tell them apart. Give them names, as in "
                'FleetBatchSampler(learner, {"web": web, "code": code}, batch_size). Use a plain '
                "sampler for held-out data",
            )

    def warn_once(self, reason: Reason, case: str, message: str) -> None:
        """Issues a warning, once for each reason and case."""
        if (reason, case) not in self._warned:
            self._warned.add((reason, case))
            self._warn(reason, message)


def _is_by_contents(source: DataSource) -> bool:
    return source.name.startswith(BY_CONTENTS)


def _choose_continued(declared: DataSource, nameless: Sequence[DataSource]) -> DataSource | None:
    """Returns the nameless source that a named one continues, or None if the run has none.

    It prefers a source of the same length, and then the longest one that may have grown to that
    length. If all are longer, it returns one anyway, and the length check then fails.
    """
    fitting = [x for x in nameless if x.first_length <= declared.length] or nameless
    return max(fitting, key=lambda x: (declared.length in x.lengths, x.length), default=None)

"""A committed record together with the files of its versions."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage.range_files import WHOLE, RangeFile
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.store.base import Entries
from synchronizer_server.store.envelope import Envelope
from synchronizer_server.store.range_log import Held, RangeLog


@dataclass(frozen=True, eq=False)
class Cut:
    """A committed record, whose versions stay in the log while this object lives. Thread-safe.

    Attributes:
        stored: the content of the record's file.
        log: the store's log.
        held: the files of each fragment; empty if shards hold the fragments.
    """

    stored: Envelope
    log: RangeLog
    held: tuple[Held, ...]

    @property
    def record(self) -> RoundRecord:
        """The round record."""
        return self.stored.record

    @property
    def num_shards(self) -> int:
        """The number of shards that hold the fragments; 1 if the store does."""
        return self.stored.num_shards

    def target(self, fragment: int) -> RangeFile:
        """Names the version of a fragment in the log."""
        return RangeFile.of(WHOLE, fragment, self.record.versions[fragment])

    def state(self, fragment: int) -> FragmentState:
        """Rebuilds the state of a fragment. Raises as `RangeLog`."""
        return self.log.rebuild(self.target(fragment)).state


@dataclass(frozen=True, slots=True, kw_only=True)
class Persisted:
    """A record and its tensors, after they were made durable.

    Attributes:
        cut: the record and its files.
        fragments: state of the fragments that the record changes; empty with shards.
        entries: the steps that led to those states, where they were logged.
    """

    cut: Cut
    fragments: Mapping[int, FragmentState]
    entries: Entries = field(default_factory=dict)

    @property
    def record(self) -> RoundRecord:
        """The round record."""
        return self.cut.record

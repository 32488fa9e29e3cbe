"""Records how far a process has read its data, and opens the script's loaders.

After every inner (optimizer) step, a process has a *record*: the positions of the script's own
loaders, the counts of this library's samplers and streams, and a trainer's values. The record goes
into the learner's checkpoints, and with each report to the leader. The next process of this data
shard begins with it; see `loaded`.

A position that no loader of this process claims stays in later records, because the script may yet
open its loader. It is then *idle*.

The leader holds the position of leased data, so that is not in the record.
"""

from typing import Any, Final

from learner_client.data.loaded import LoadedPosition
from learner_client.data.loaders.resuming import RecordedLoaders
from learner_client.data.record import (
    EncodedPosition,
    LoaderPosition,
    Record,
    RecordEncoder,
    SourceCount,
)
from learner_client.data.sources import files_of
from learner_client.private_names import Warn, log_warning

_MAX_UNCLAIMED: Final = 16
"""Positions that are kept for loaders that this process has not opened, such as a later stage's."""


class DataPosition(LoadedPosition):
    """The position of one process in all the data that its script or trainer reads.

    Attributes:
        encoded: the record as of the last inner step.
        has_new_data: whether a branch's first step read only data that its parent has not; None
            before that step, and in any other run.
        batches_per_step: for the records of this process; see `Record`.
    """

    def __init__(self, warn: Warn = log_warning) -> None:
        super().__init__(warn)
        self.encoded = EncodedPosition()
        self.has_new_data: bool | None = None
        self.batches_per_step = 1
        self._encoder = RecordEncoder()
        self.loaders = RecordedLoaders(self, warn)

    def on_step(self, local_step: int) -> None:
        """Records the data that feeds the training, at the end of the step with this number."""
        self._record_step = local_step
        self.loaders.end_step()
        if not self.has_stepped:
            self.unclaimed = [x.as_idle() for x in self.unclaimed]
            self.bare_count = None
            self.has_stepped = True
        self.sources.on_step()
        self._encode_record()

    # -- saving ----------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Returns the record, with the state of each loader that has one."""
        self._encode_record()
        # For each position of the record, [state, place] or None.
        loader_states = [
            x.state and [x.state[0], list(x.state[1])]
            for x in self._list_positions(with_states=True)
        ]
        state = self.encoded._asdict() | {"local_step": self._record_step, "states": loader_states}
        opening = {} if self.first_opening is None else {"opening": list(self.first_opening)}
        return (state if self.bare_count is None else self.bare_count.stored) | opening

    def _list_positions(self, *, with_states: bool = False) -> list[LoaderPosition]:
        """Returns the positions of this process's loaders, and then the unclaimed ones."""
        own = self.loaders.list_positions(with_states=with_states)
        return own + self.unclaimed[:_MAX_UNCLAIMED]

    def _encode_record(self) -> None:
        """Renews `encoded`. Until the first step, it restates the previous process's record."""
        joined = self.joined
        if self.has_stepped:
            positions = self._list_positions()
            counts = self.sources.to_record()
            record = Record(positions, counts, self.trainer, joined.run_uid, joined.shard)
            record = record._replace(batches_per_step=self.batches_per_step)
            if self.has_new_data is None and self.is_inherited:
                self.has_new_data = has_only_new_data(record, self.loaded_record)
        else:
            record = self.loaded_record._replace(positions=self._list_positions())
        self.encoded = self._encoder.encode(record)


def has_only_new_data(own: Record, of_parent: Record) -> bool:
    """Whether all the data that fed the step of ``own`` differs from all that the parent read.

    Only clear evidence counts, because a cool-down that is taken for a fine-tuning would warm up
    again. Another seed, order or number of shares is no such evidence.
    """
    if sources := {_identify(count) for count in own.sources or () if count.per_step}:
        known = {_identify(count) for count in of_parent.sources or ()}
        return bool(known) and sources.isdisjoint(known)
    starts = [position.start for position in own.positions if not position.is_idle]
    earlier = [position.start for position in of_parent.positions]
    # A script that divides its data by itself has other lengths with another number of shares.
    if not (starts and earlier) or starts[0].share[1:] != earlier[0].share[1:]:
        return False
    lengths, before = ({start.loader.lengths[0] for start in each} for each in (starts, earlier))
    return 0 not in lengths | before and lengths.isdisjoint(before)


def _identify(count: SourceCount) -> int | str:
    return files_of(count.contents) or count.name.partition(" with seed")[0]

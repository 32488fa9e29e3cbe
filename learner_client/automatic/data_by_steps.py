"""Skips a loader's batches by the local step, if no record says where those steps ended."""

from __future__ import annotations

from typing import Any

from decoupled_diloco.errors import Reason
from learner_client.data.loaders.reader import Reader
from learner_client.data.loaders.recognition import Continuation
from learner_client.services.script import Guess


class DataBySteps(Guess):
    """Assumes that each earlier step has read one batch, or as many as a trainer accumulates.

    A script's own loader is skipped only if its record is known to be lost. If the run never had a
    record, the script may position its data by itself.
    """

    name = "data_by_steps"

    def on_join(self) -> None:
        """Lets the data position hand over the loaders for which it has no record."""
        self.script.position.loaders.without_record = self._skip

    def _skip(self, reader: Reader[Any]) -> None:
        position = self.script.position
        joined = position.joined
        # Without checkpoints, or in a branch, the steps may well have had other data.
        is_lost = position.is_record_lost and joined.has_checkpoints and not joined.is_branch
        if not (reader.is_read_by_trainer or (is_lost and reader.is_restartable)):
            return
        position.loaders.skip(reader, joined.local_step * (reader.batches_per_step or 1))
        reader.match = Continuation(reader.epochs.place, "no record of its position is left")
        self.warn(
            Reason.DATA_NOT_RESUMED,
            f"{reader.epochs.kind} continues by count, after {reader.num_skipped} batches for "
            f"{joined.local_step} inner steps, because {reader.match.doubt}. If those steps read "
            "other data or another order, this epoch leaves out some samples"
            + reader.filter_advice(". For new data or another place, pass start to batches()"),
        )

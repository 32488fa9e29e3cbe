"""Keeps each learner's place in its data loaders, for the process that joins after it."""

from __future__ import annotations

from decoupled_diloco.protocol import MAX_LOADER_RECORD_BYTES
from decoupled_diloco.v1 import synchronizer_pb2 as pb


class LoaderRecords(dict[str, pb.LoaderRecord]):
    """The newest record by learner id. They stay in memory, since learners resend them."""

    def keep(self, learner_id: str, record: pb.LoaderRecord) -> None:
        """Takes a report's record. One without ``starts`` has those of the record before it."""
        before = self.pop(learner_id, pb.LoaderRecord())
        kept = pb.LoaderRecord(
            local_step=record.local_step,
            starts=record.starts or before.starts,
            places=record.places,
        )
        if kept.starts and kept.ByteSize() <= MAX_LOADER_RECORD_BYTES:
            self[learner_id] = kept

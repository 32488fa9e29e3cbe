"""Carries the record of a learner's loaders to the leader, and back at the next join.

The leader stores the record without reading it, so that a restarted learner continues in its data
even without a checkpoint. The record has two JSON texts for each rank. ``starts`` describes how
each loader began its epoch, and is large. ``places`` says how far each has been read, and changes
with every step. If the run went back to a snapshot but skips the data that was trained since, the
leader adds the snapshot's places as ``restored_places``. The *notes* are the decompressed record.
"""

import json
from typing import Final

import zstandard

from decoupled_diloco.protocol import MAX_LOADER_RECORD_BYTES
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.core.reports import LoaderNotes
from learner_client.data.record import flag_skipped_data

_MAX_UNPACKED_BYTES: Final = 1 << 26
_TOO_LARGE: Final = ("too large",)
"""Replaces a record that is too large. It is no valid position, so a restart notices the loss."""


class NoteSender:
    """Adds the record to the reports of one stream, with ``starts`` only when those change."""

    def __init__(self) -> None:
        self._latest_starts: tuple[str, ...] = ()
        self._packed_starts = b""
        self._has_sent_starts = False

    def add(self, step: pb.InnerStep, notes: LoaderNotes | None) -> None:
        """Adds the notes if they describe that step. Newer notes wait for the next report."""
        if notes is None or notes.local_step != step.clock.own_step:
            return
        record = pb.LoaderRecord(local_step=notes.local_step, places=_pack(notes.places))
        if notes.starts != self._latest_starts:
            self._latest_starts = notes.starts
            self._packed_starts = _pack(notes.starts)
            self._has_sent_starts = False
        # The leader forgets a larger record, and ``places`` may grow or shrink with any step.
        fits = len(self._packed_starts) + len(record.places) <= MAX_LOADER_RECORD_BYTES
        if not fits:
            record.starts = record.places = _pack(_TOO_LARGE)
        elif not self._has_sent_starts:
            record.starts = self._packed_starts
        self._has_sent_starts = fits
        step.loaders.CopyFrom(record)


def notes_from(record: pb.LoaderRecord) -> LoaderNotes | None:
    """Returns the notes in a join's response, or None if it has none that can be read."""
    try:
        places = _unpack(record.places)
        if record.restored_places:
            # The loaders stay at their newest places, but a trainer must go back to the snapshot's
            # step count. Each place is marked with that count, which is the same on all ranks.
            rank_0_at_snapshot, *_ = _unpack(record.restored_places)
            places = tuple(flag_skipped_data(x, rank_0_at_snapshot) for x in places)
        return LoaderNotes(record.local_step, _unpack(record.starts), places)
    except zstandard.ZstdError, ValueError, TypeError:
        return None


def _pack(texts: tuple[str, ...]) -> bytes:
    return zstandard.compress(json.dumps(texts).encode(), level=1)


def _unpack(packed: bytes) -> tuple[str, ...]:
    # The limit bounds the memory. A longer text is cut, and then fails as JSON.
    text = zstandard.ZstdDecompressor().stream_reader(packed).read(_MAX_UNPACKED_BYTES)
    return tuple(json.loads(text))

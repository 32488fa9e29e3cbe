"""Carries the record of a learner's loaders to the leader, and back at the next join."""

from __future__ import annotations

import json
from typing import Final

import zstandard

from decoupled_diloco.protocol import MAX_LOADER_RECORD_BYTES
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.core.reports import LoaderNotes
from learner_client.data.record import with_restored

_MAX_UNPACKED_BYTES: Final = 1 << 26
_TOO_LARGE: Final = ("too large",)
"""No release can read this note, so the next process knows that its shard's record is lost."""


class NoteSender:
    """Adds the notes to the reports of one stream, and leaves out the part that it has sent."""

    def __init__(self) -> None:
        self._starts: tuple[str, ...] = ()
        self._fits = False

    def add(self, step: pb.InnerStep, notes: LoaderNotes | None) -> None:
        """Adds the notes if they are of that step. Newer ones go with the next report."""
        if notes is None or notes.local_step != step.clock.own_step:
            return
        record = pb.LoaderRecord(local_step=notes.local_step, places=_packed(notes.places))
        if notes.starts != self._starts:
            self._starts, record.starts = notes.starts, _packed(notes.starts)
            self._fits = record.ByteSize() <= MAX_LOADER_RECORD_BYTES
        if not self._fits:
            record.starts = record.places = _packed(_TOO_LARGE)
        step.loaders.CopyFrom(record)


def notes_from(record: pb.LoaderRecord) -> LoaderNotes | None:
    """Returns the notes in a join's response, or None if it has none that can be read."""
    try:
        places = _unpacked(record.places)
        if record.restored_places:
            of_root, *_ = _unpacked(record.restored_places)
            places = tuple(with_restored(x, of_root) for x in places)
        return LoaderNotes(record.local_step, _unpacked(record.starts), places)
    except (zstandard.ZstdError, ValueError, TypeError):
        return None


def _packed(texts: tuple[str, ...]) -> bytes:
    return zstandard.compress(json.dumps(texts).encode(), 1)


def _unpacked(packed: bytes) -> tuple[str, ...]:
    text = zstandard.ZstdDecompressor().stream_reader(packed).read(_MAX_UNPACKED_BYTES)
    return tuple(json.loads(text))

"""Lets a learner resume exactly from its checkpoint in a snapshot only once per restore.

A learner that restarts later must follow the fleet instead. The checkpoint belongs to the snapshot,
so it stays and gets a marker. A single file that ``resume_from`` names is deleted.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.storage.snapshots import USED_SUFFIX, part_name
from learner_client.checkpoint import locations
from learner_client.checkpoint.locations import Location

_LOG: Final = logging.getLogger("learner_client")

_ANY_TERM: Final = b"used\n"
"""The marker of release 0.2.0."""


def checkpoint_at(resume_from: Location, learner_id: str) -> Location:
    """Returns the file that the setting ``resume_from`` names, directly or by its snapshot."""
    if isinstance(resume_from, Path):
        is_folder = resume_from.is_dir()
    else:
        is_folder = not resume_from.name.endswith(".safetensors")
    return resume_from / part_name(learner_id) if is_folder else resume_from


def is_unused(checkpoint: Location, restored_term: int) -> bool:
    """Whether a checkpoint exists and has not been used since the restore that began a term.

    Raises:
        DilocoError: an error of the storage.
    """
    marker = locations.with_ending(checkpoint, USED_SUFFIX)
    if not locations.exists(checkpoint):
        return False
    marks = (_ANY_TERM, _mark(restored_term))
    return not (locations.exists(marker) and locations.read_start(marker, 32) in marks)


def mark_used(checkpoint: Location, restored_term: int) -> bool:
    """Makes `is_unused` false. If that fails, logs why and returns False."""
    try:
        locations.write(locations.with_ending(checkpoint, USED_SUFFIX), _mark(restored_term))
    except DilocoError as error:
        _LOG.warning("a later start may resume from %s again: %s", checkpoint, error.message)
        return False
    return True


def _mark(restored_term: int) -> bytes:
    return b"%d\n" % restored_term

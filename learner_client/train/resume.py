"""Finds the snapshot checkpoint that the shipped trainer resumes from, and uses it only once.

A learner that restarts later must follow the fleet instead. So a file is deleted after use. An
object belongs to the snapshot itself, and is marked as used until the next restore.
"""

from __future__ import annotations

import logging
from pathlib import Path

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.storage import objects
from decoupled_diloco.storage.snapshots import USED_SUFFIX, part_name
from decoupled_diloco.values.urls import Url

logger = logging.getLogger(__name__)


def unused_checkpoint(location: Path | Url | None, learner_id: str) -> Path | Url | None:
    """Returns the checkpoint that the setting ``resume_from`` names, unless it is missing or used.

    Raises:
        DilocoError: an error of object storage.
    """
    if not isinstance(location, Url):
        return location if location is not None and location.exists() else None
    url = location if location.name.endswith(".safetensors") else location / part_name(learner_id)
    if not objects.exists(url):
        logger.warning("starting as a new learner; there is no checkpoint %s", url)
        return None
    if objects.exists(_marker(url)):
        logger.info("not resuming from %s, which was used since the last restore", url)
        return None
    return url


def mark_used(checkpoint: Path | Url) -> None:
    """Keeps a later start from resuming from a checkpoint."""
    if isinstance(checkpoint, Path):
        checkpoint.unlink(missing_ok=True)
        return
    try:
        objects.write(_marker(checkpoint), [b"used\n"])
    except DilocoError as error:
        logger.warning("remove resume_from before this learner restarts: %s", error.message)


def _marker(checkpoint: Url) -> Url:
    return Url(checkpoint.text + USED_SUFFIX)

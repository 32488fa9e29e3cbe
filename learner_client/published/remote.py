"""Reads the published model from a snapshot in object storage."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.storage import objects
from decoupled_diloco.storage.files import storage_errors
from decoupled_diloco.storage.snapshots import MANIFEST, download_cut, names_among
from decoupled_diloco.values.urls import Url
from learner_client.published.model import PublishedModel
from learner_client.published.stored import newest_snapshot, open_stored


@contextmanager
def open_remote(url: Url) -> Iterator[PublishedModel]:
    """Downloads a snapshot, or the newest one in a folder, into ``TMPDIR`` and opens it.

    Raises:
        UsageError: SNAPSHOT_NOT_FOUND; RUN_MISMATCH for a folder that several runs have used.
        DilocoError: the errors of `objects` and `open_stored`.
    """
    snapshot = url if objects.exists(url / MANIFEST) else _newest_in(url)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as opened:
        with storage_errors(Path(folder), "writing"):
            download_cut(snapshot, Path(folder))
        try:
            model = opened.enter_context(open_stored(Path(folder)))
        except DilocoError as error:
            message = error.message.replace(folder, str(snapshot))
            raise type(error)(error.reason, message, path=snapshot) from error
        yield model


def _newest_in(folder: Url) -> Url:
    found = (folder / str(name) for name in names_among(objects.folders(folder)))
    complete = [snapshot for snapshot in found if objects.exists(snapshot / MANIFEST)]
    return newest_snapshot(folder, complete)

"""Distinguishes paths, URLs and addresses, and opens the published model at any of them."""

import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.files import storage_errors
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.storage import objects
from decoupled_diloco.storage.snapshots import MANIFEST, download_cut
from decoupled_diloco.values.urls import Url, is_url
from learner_client.config.environment import read_environment
from learner_client.published.model import PublishedModel
from learner_client.published.served import download
from learner_client.published.stored import newest_snapshot, open_stored

ModelLocation = str | os.PathLike[str] | Sequence[str]
"""A run directory, a store, a snapshot or its URL, or the ``host:port`` of synchronizers."""

TIMEOUT_S: Final = 10.0


def is_address(text: str) -> bool:
    """Whether a source names synchronizers. An existing path never does."""
    return ":" in text and os.sep not in text and not os.path.exists(text)


def open_published(
    source: ModelLocation,
    security: Security | None = None,
    timeout_s: float = TIMEOUT_S,
    scratch: Path | None = None,
) -> AbstractContextManager[PublishedModel]:
    """Opens the newest consistent cut of a source; see `open_stored` and `download`."""
    if is_url(source):
        return _open_remote(Url(str(source)))
    if isinstance(source, os.PathLike) or (isinstance(source, str) and not is_address(source)):
        return open_stored(Path(source))
    security = security or read_environment(os.environ).security()
    return nullcontext(download(source, security, timeout_s, scratch))


@contextmanager
def _open_remote(url: Url) -> Iterator[PublishedModel]:
    """Downloads a snapshot, or the newest one in a folder, into ``TMPDIR`` and opens it.

    Raises:
        UsageError: SNAPSHOT_NOT_FOUND; RUN_MISMATCH for a folder that several runs have used.
        DilocoError: the errors of `objects` and `open_stored`.
    """
    snapshot = url if objects.exists(url / MANIFEST) else newest_snapshot(url)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as opened:
        with storage_errors(Path(folder), "writing"):
            download_cut(snapshot, Path(folder))
        try:
            model = opened.enter_context(open_stored(Path(folder)))
        except DilocoError as error:
            message = error.message.replace(folder, str(snapshot))
            raise type(error)(error.reason, message, path=snapshot) from error
        yield model

"""Distinguishes paths, URLs and addresses, and opens the published model at any of them."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Final

from decoupled_diloco.security.credentials import Security
from decoupled_diloco.values.urls import Url, is_url
from learner_client.config.environment import read_environment
from learner_client.published.model import PublishedModel
from learner_client.published.remote import open_remote
from learner_client.published.served import download
from learner_client.published.stored import open_stored

Source = str | os.PathLike[str] | Sequence[str]
"""A run directory, a store, a snapshot or its URL, or the ``host:port`` of synchronizers."""

TIMEOUT_S: Final = 10.0


def is_address(text: str) -> bool:
    """Whether a source names synchronizers. An existing path never does."""
    return ":" in text and os.sep not in text and not os.path.exists(text)


def open_published(
    source: Source,
    security: Security | None = None,
    timeout_s: float = TIMEOUT_S,
    scratch: Path | None = None,
) -> AbstractContextManager[PublishedModel]:
    """Opens the newest consistent cut of a source; see `open_stored` and `download`."""
    if is_url(source):
        return open_remote(Url(str(source)))
    if isinstance(source, os.PathLike) or (isinstance(source, str) and not is_address(source)):
        return open_stored(Path(source))
    security = security or read_environment(os.environ).security()
    return nullcontext(download(source, security, timeout_s, scratch))

"""Distinguishes paths from addresses, and opens the published model at either."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Final

from decoupled_diloco.security.credentials import Security
from learner_client.config.environment import read_environment
from learner_client.published.model import PublishedModel
from learner_client.published.served import download
from learner_client.published.stored import open_stored

Source = str | os.PathLike[str] | Sequence[str]
"""A run directory, a store, a snapshot, or the ``host:port`` of one or more synchronizers."""

TIMEOUT_S: Final = 10.0


def is_address(text: str) -> bool:
    """Whether a source names synchronizers. An existing path never does."""
    return ":" in text and os.sep not in text and not os.path.exists(text)


def open_published(
    source: Source, security: Security | None = None, timeout_s: float = TIMEOUT_S
) -> AbstractContextManager[PublishedModel]:
    """Opens the newest consistent cut of a source; see `open_stored` and `download`."""
    if isinstance(source, os.PathLike) or (isinstance(source, str) and not is_address(source)):
        return open_stored(Path(source))
    security = security or read_environment(os.environ).security()
    return nullcontext(download(source, security, timeout_s))

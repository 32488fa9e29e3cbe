"""One of several certificates for a learner that is started like all others, as under ``--scale``.

Who has taken a certificate holds a lock on its folder for as long as it lives, whatever ends it;
the files in it may be replaced meanwhile.
"""

from __future__ import annotations

import dataclasses
import fcntl
import glob
import os
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.errors import Reason, UsageError
from learner_client.checkpoint.files import storage_errors
from learner_client.config.settings import LearnerSettings

_FILES: Final = {"tls_cert": "tls.crt", "tls_key": "tls.key", "tls_ca": "ca.crt"}

_taken: Final[list[int]] = []
"""Descriptors of folders: closing one would give it back, and the end of the process does."""


def with_certificate(settings: LearnerSettings) -> LearnerSettings:
    """Returns the settings with the files of a certificate of ``tls_pool`` that nobody else uses.

    It is that of the learner that this one was before, where its file says so and it is free.

    Raises:
        UsageError: CONFIG_INVALID where none is free, CONFIG_CONFLICT beside other files of TLS.
        DilocoError: STORAGE_FAILED for the file of the id.
    """
    if not settings.tls_pool:
        return settings
    given = [name for name in _FILES if getattr(settings, name) is not None]
    if given or settings.learner_id:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"tls_pool gives a learner its certificate and its id; leave "
            f"{' and '.join(given) or 'learner_id'} out",
        )
    kept = settings.learner_id_file
    before = "" if kept is None else _kept_id(kept)
    folders = [Path(found) for found in sorted(glob.glob(settings.tls_pool), key=_by_number)]
    folders.sort(key=lambda folder: folder.name != before)
    for folder in folders:
        if (folder / _FILES["tls_cert"]).exists() and _take(folder):
            if kept is not None and folder.name != before:
                with storage_errors(kept, "removing"):
                    kept.unlink(missing_ok=True)
            paths: dict[str, Any] = {name: folder / file for name, file in _FILES.items()}
            return dataclasses.replace(settings, **paths)
    raise UsageError(
        Reason.CONFIG_INVALID,
        f"tls_pool {settings.tls_pool}: all of its {len(folders)} certificates are taken by other "
        "learners, or cannot be read; issue more, such as with `diloco certs fleet`",
    )


def _kept_id(path: Path) -> str:
    """What the file of an id holds; empty without one."""
    if not path.exists():
        return ""
    with storage_errors(path, "reading"):
        return path.read_text(errors="replace").strip()


def _by_number(path: str) -> tuple[int, str]:
    """Ten comes after nine."""
    return len(path), path


def _take(folder: Path) -> bool:
    """Whether the folder is ours now; not one that cannot be opened, or was removed meanwhile."""
    try:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.path.samestat(os.fstat(descriptor), folder.stat()):
            _taken.append(descriptor)
            return True
    except OSError:
        pass
    os.close(descriptor)
    return False

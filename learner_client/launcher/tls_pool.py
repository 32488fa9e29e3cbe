"""Assigns certificates from a pool to identically started learners, as under ``--scale``.

A learner locks its certificate's folder until the process ends, however it ends. The files in the
folder may be replaced in the meantime.
"""

from __future__ import annotations

import dataclasses
import fcntl
import glob
import os
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.files import storage_errors
from learner_client.config.settings import LearnerSettings

_FILES: Final = {"tls_cert": "tls.crt", "tls_key": "tls.key", "tls_ca": "ca.crt"}

_taken: Final[list[int]] = []
"""Descriptors of the locked folders. They stay open, because closing one releases its lock."""


def with_certificate(settings: LearnerSettings) -> LearnerSettings:
    """Returns the settings with the files of a free certificate from ``tls_pool``.

    The certificate named by the learner's id file is preferred if it is free.

    Raises:
        UsageError: CONFIG_INVALID if none is free, CONFIG_CONFLICT if TLS files or an id are also
            given.
        DilocoError: STORAGE_FAILED if the id file cannot be accessed.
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
    before = ""
    if kept is not None and kept.exists():
        with storage_errors(kept, "reading"):
            before = kept.read_text(errors="replace").strip()
    folders = [Path(found) for found in sorted(glob.glob(settings.tls_pool), key=_by_number)]
    folders.sort(key=lambda folder: folder.name != before)
    for folder in folders:
        if (folder / _FILES["tls_cert"]).exists() and take(folder):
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


def _by_number(path: str) -> tuple[int, str]:
    """A sort key that puts ``learner-10`` after ``learner-9``."""
    return len(path), path


def take(folder: Path) -> bool:
    """Locks a folder. Returns False if it is locked, unreadable or was removed meanwhile."""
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

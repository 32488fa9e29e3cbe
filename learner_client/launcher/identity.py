"""Determines a learner's id from its settings, its certificate, a pool of ids or its id file."""

import contextlib
import dataclasses
import fcntl
import glob
import os
import re
import secrets
from pathlib import Path
from typing import Final

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError, Reason, conflict, invalid
from decoupled_diloco.files import storage_errors, write_file
from decoupled_diloco.rpc.enrollment import Enrollment
from decoupled_diloco.security.authority import TLS_FILES, tls_settings
from decoupled_diloco.security.codes import read_code
from decoupled_diloco.security.identity import Role, check_name, named_by
from learner_client.config.addresses import read_addresses
from learner_client.config.settings import LearnerSettings
from learner_client.launcher.attempt import Attempt

_MAX_BYTES: Final = 256

_RANDOM_BYTES: Final = 4
_JOURNALS: Final = f"learner-{'[0-9a-f]' * 2 * _RANDOM_BYTES}.jsonl"
"""The journals of generated ids. They name the learners that ran before the pool existed."""
_NUM_NEW_IDS: Final = 3
"""A learner that starts at the same moment may lock a new folder before its creator does."""

_taken: Final[list[int]] = []
"""Descriptors of the locked folders. They stay open, because closing one releases its lock."""


def identified(settings: LearnerSettings) -> LearnerSettings:
    """Returns the settings with an id: the given one, else the id file's, else a new one.

    A new id is written to the file before use, so that a restarted process is the same learner.
    With a certificate, the id must be the name in it. With ``tls_pool``, a free certificate is
    taken first. Without one, ``learner_id_pool`` has the last word, and the file gets its choice.

    Raises:
        UsageError: CONFIG_INVALID if there is no id and no id file, the file holds no id, or no
            certificate is free. CONFIG_CONFLICT if the certificate names another learner.
        DilocoError: DISK_FULL or STORAGE_FAILED.
    """
    settings = with_certificate(settings)
    path = settings.learner_id_file
    certified = _certified(settings)
    if settings.learner_id:
        return _checked(settings, certified)
    kept = _read(path) if path is not None and presence.exists(path) else ""
    if certified is None and settings.learner_id_pool is not None:
        learner_id = take_id(settings.learner_id_pool, settings.run_dir, settings.site, kept)
    elif certified is None and path is None:
        raise invalid(
            "learner_id is empty; give --learner-id a stable name, or --learner-id-file a file "
            "that keeps one"
        )
    else:
        learner_id = kept or certified or _new_id("learner")
    if path is not None and learner_id != kept:
        with storage_errors(path.parent, "creating"):
            path.parent.mkdir(parents=True, exist_ok=True)
        write_file(path, learner_id + "\n")
    return _checked(dataclasses.replace(settings, learner_id=learner_id), certified)


def enrolled(settings: LearnerSettings, *, has_address: bool) -> LearnerSettings:
    """Returns the settings with all that ``join_code`` provides; without one, as they are.

    They must have a learner id. With ``has_address``, the user's address replaces the code's.

    Raises:
        DilocoError: as `read_code` and `Enrollment.start`.
    """
    if not settings.join_code:
        return settings
    code = read_code(settings.join_code)
    name = check_name(settings.learner_id)
    addresses = read_addresses(settings.address if has_address else code.addresses)
    enrollment = Enrollment(code, name, settings.run_dir.absolute() / "tls" / name, addresses)
    files = enrollment.start(settings, timeout_s=settings.join_timeout_s)
    run_id = settings.run_id or code.run_id
    return dataclasses.replace(settings, address=",".join(addresses), run_id=run_id, **files)


def _certified(settings: LearnerSettings) -> str | None:
    """Returns the learner id in the certificate, or None without a certificate.

    Raises:
        UsageError: CONFIG_CONFLICT if it is not a learner certificate.
    """
    material = settings.security().material
    if material is None or material.certificate is None:
        return None
    uris = material.certificate.uris
    found = named_by(uris)
    if found is None or found[0] is not Role.LEARNER:
        raise conflict(
            f"tls_cert {settings.tls_cert} is not a learner certificate: its URIs are "
            f"{list(uris)}; issue one with `diloco certs issue learner/NAME`"
        )
    return found[1]


def _checked(settings: LearnerSettings, certified: str | None) -> LearnerSettings:
    if certified not in (None, settings.learner_id):
        raise conflict(
            f"learner_id is {settings.learner_id!r}, but tls_cert {settings.tls_cert} belongs to "
            f"{certified!r}; give the learner its own certificate, or leave its id out"
        )
    return settings


def _read(path: Path) -> str:
    with storage_errors(path, "reading"), path.open("rb") as file:
        content = file.read(_MAX_BYTES + 1)
    text = content.decode("utf-8-sig", errors="replace").strip()
    if len(content) > _MAX_BYTES or not re.fullmatch(r"[\w.-]+", text, re.ASCII):
        raise invalid(
            f"learner_id_file {path} holds no id of letters, digits, '-', '_' and '.' in UTF-8; "
            "remove the file for a new id"
        )
    return text


# Passes learner ids on from containers that are gone to the ones that replace them.
#
# Compose gives the containers of a scaled service no name or volume that outlives `down`. They
# share a *pool* instead, which has a folder for each id with the name of its last site. A learner
# locks one folder until its process ends.


def _new_id(prefix: str) -> str:
    return f"{prefix}-{secrets.token_hex(_RANDOM_BYTES)}"


def take_id(pool: Path, run_dir: Path, site: str, kept: str, prefix: str = "learner") -> str:
    """Locks the most suitable free id, or a new one if all are in use, and returns it.

    ``run_dir`` holds the journals of all learners that share the pool. ``kept`` is the id that this
    container had before, if any, and a new id begins with ``prefix``.

    Raises:
        DilocoError: DISK_FULL or STORAGE_FAILED.
    """
    journals = run_dir / "metrics"

    def merit(name: str) -> tuple[bool, bool, bool, bool, float]:
        """An id without a data shard comes last, and of otherwise equal ids the oldest."""
        journal = journals / f"{name}.jsonl"
        site_file = pool / name / "site"
        past = Attempt(None, journal, is_new=False).progress()
        is_refused = past.error is not None and past.error.reason is Reason.NO_SHARD_LEFT
        is_local = presence.exists(site_file) and site_file.read_text(errors="replace") == site
        used_at = journal.stat().st_mtime if presence.exists(journal) else 0.0
        return not is_refused, name == kept, is_local, past.joined, used_at

    with storage_errors(pool, "using"):
        pool.mkdir(parents=True, exist_ok=True)
        known = {x.name for x in pool.glob("[!.]*") if presence.is_dir(x)}
        known |= {kept, *(x.stem for x in journals.glob(_JOURNALS))} - {""}
        new = [_new_id(prefix) for _ in range(_NUM_NEW_IDS)]
        for name in (*sorted(known, key=merit, reverse=True), *new):
            (pool / name).mkdir(exist_ok=True)
            # NFS shows other machines the lock of a file, but not that of a folder.
            if take(pool / name) and take(pool / name / "lock", os.O_RDWR | os.O_CREAT):
                write_file(pool / name / "site", site)
                return name
    raise DilocoError(
        Reason.STORAGE_FAILED,
        f"learner_id_pool {pool} cannot be locked; put it on a local file system, or give each "
        "learner a learner_id",
    )


# Assigns certificates from a pool to identically started learners, as under ``--scale``.
#
# A learner locks its certificate's folder until the process ends, however it ends. The files in the
# folder may be replaced in the meantime.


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
    given = [name for name in TLS_FILES if getattr(settings, name) is not None]
    if given or settings.learner_id:
        raise conflict(
            f"tls_pool gives a learner its certificate and its id; leave "
            f"{' and '.join(given) or 'learner_id'} out"
        )
    kept = settings.learner_id_file
    before = ""
    if kept is not None and presence.exists(kept):
        with storage_errors(kept, "reading"):
            before = kept.read_text(errors="replace").strip()
    found = map(Path, glob.glob(settings.tls_pool))
    # The length puts ``learner-10`` after ``learner-9``.
    folders = sorted(found, key=lambda x: (x.name != before, len(str(x)), str(x)))
    for folder in folders:
        if presence.exists(folder / TLS_FILES["tls_cert"]) and take(folder):
            if kept is not None and folder.name != before:
                with storage_errors(kept, "removing"):
                    kept.unlink(missing_ok=True)
            return dataclasses.replace(settings, **tls_settings(folder))
    raise invalid(
        f"tls_pool {settings.tls_pool}: all of its {len(folders)} certificates are taken by other "
        "learners, or cannot be read; issue more, such as with `diloco certs fleet`"
    )


def take(path: Path, flags: int = os.O_RDONLY | os.O_DIRECTORY) -> bool:
    """Locks a folder or file. Returns False if it is locked, unreadable or just removed."""
    try:
        descriptor = os.open(path, flags, 0o666)
    except OSError:
        return False
    with contextlib.suppress(OSError):
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.path.samestat(os.fstat(descriptor), path.stat()):
            _taken.append(descriptor)
            return True
    os.close(descriptor)
    return False

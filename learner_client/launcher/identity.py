"""Determines a learner's id from its settings, its certificate, a pool of ids or its id file."""

from __future__ import annotations

import dataclasses
import re
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.security.identity import Role, named_by
from decoupled_diloco.storage.files import storage_errors, write_file
from learner_client.config.settings import LearnerSettings
from learner_client.launcher.id_pool import new_id, take_id
from learner_client.launcher.tls_pool import with_certificate

_MAX_BYTES: Final = 256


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
    kept = _read(path) if path is not None and path.exists() else ""
    if certified is None and settings.learner_id_pool is not None:
        learner_id = take_id(settings.learner_id_pool, settings.run_dir, settings.site, kept)
    elif certified is None and path is None:
        raise UsageError(
            Reason.CONFIG_INVALID,
            "learner_id is empty; give --learner-id a stable name, or --learner-id-file a file "
            "that keeps one",
        )
    else:
        learner_id = kept or certified or new_id()
    if path is not None and learner_id != kept:
        with storage_errors(path.parent, "creating"):
            path.parent.mkdir(parents=True, exist_ok=True)
        write_file(path, learner_id + "\n")
    return _checked(dataclasses.replace(settings, learner_id=learner_id), certified)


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
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"tls_cert {settings.tls_cert} is not a learner certificate: its URIs are "
            f"{list(uris)}; issue one with `diloco certs issue learner/NAME`",
        )
    return found[1]


def _checked(settings: LearnerSettings, certified: str | None) -> LearnerSettings:
    if certified not in (None, settings.learner_id):
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"learner_id is {settings.learner_id!r}, but tls_cert {settings.tls_cert} belongs to "
            f"{certified!r}; give the learner its own certificate, or leave its id out",
        )
    return settings


def _read(path: Path) -> str:
    with storage_errors(path, "reading"), path.open("rb") as file:
        content = file.read(_MAX_BYTES + 1)
    text = content.decode("utf-8-sig", errors="replace").strip()
    if len(content) > _MAX_BYTES or not re.fullmatch(r"[\w.-]+", text, re.ASCII):
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"learner_id_file {path} holds no id of letters, digits, '-', '_' and '.' in UTF-8; "
            "remove the file for a new id",
        )
    return text

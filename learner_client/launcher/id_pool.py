"""Passes learner ids on from containers that are gone to the ones that replace them.

Compose gives the containers of a scaled service no name or volume that outlives `down`. They share
a *pool* instead, which has a folder for each id with the name of its last site. A learner locks one
folder until its process ends.
"""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.files import storage_errors, write_file
from learner_client.launcher.attempt import Attempt
from learner_client.launcher.tls_pool import take

_RANDOM_BYTES: Final = 4
_JOURNALS: Final = f"learner-{'[0-9a-f]' * 2 * _RANDOM_BYTES}.jsonl"
"""The journals of generated ids. They name the learners that ran before the pool existed."""
_NUM_NEW_IDS: Final = 3
"""A learner that starts at the same moment may lock a new folder before its creator does."""


def new_id() -> str:
    """Returns a random learner id."""
    return f"learner-{secrets.token_hex(_RANDOM_BYTES)}"


def take_id(pool: Path, run_dir: Path, site: str, kept: str) -> str:
    """Locks the most suitable free id, or a new one if all are in use, and returns it.

    Args:
        pool: the shared folder.
        run_dir: holds the journals of all learners that use the pool.
        site: the learner's site.
        kept: the id that this container had before; empty if it is new.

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
        is_local = site_file.exists() and site_file.read_text(errors="replace") == site
        used_at = journal.stat().st_mtime if journal.exists() else 0.0
        return not is_refused, name == kept, is_local, past.joined, used_at

    with storage_errors(pool, "using"):
        pool.mkdir(parents=True, exist_ok=True)
        known = {x.name for x in pool.glob("[!.]*") if x.is_dir()}
        known |= {kept, *(x.stem for x in journals.glob(_JOURNALS))} - {""}
        new = [new_id() for _ in range(_NUM_NEW_IDS)]
        for name in (*sorted(known, key=merit, reverse=True), *new):
            (pool / name).mkdir(exist_ok=True)
            if take(pool / name):
                write_file(pool / name / "site", site)
                return name
    raise DilocoError(
        Reason.STORAGE_FAILED,
        f"learner_id_pool {pool} cannot be locked; put it on a local file system, or give each "
        "learner a learner_id",
    )

"""The folders of an authority (ca.crt, ca.key) and of a peer (tls.crt, tls.key, ca.crt)."""

import fcntl
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from decoupled_diloco import presence
from decoupled_diloco.files import make_private_folder, storage_errors, write_file
from decoupled_diloco.security.certificates import (
    AUTHORITY_DAYS,
    AUTHORITY_NAME,
    KeyPair,
    check_pair,
    new_authority,
)
from decoupled_diloco.security.files import WatchedFiles

TLS_FILES: Final = {"tls_cert": "tls.crt", "tls_key": "tls.key", "tls_ca": "ca.crt"}
"""The files in a peer's folder, by the settings that name them."""

KEY_MODE: Final = 0o600

OPERATOR_ADDRESS: Final = Path("operator", "address")
"""In the store of a hub with an authority, the file that lists the synchronizers.

An operator's certificate lies beside it.
"""


def tls_settings(folder: Path) -> dict[str, Any]:
    """Returns the settings that name the files in a peer's folder."""
    return {setting: folder / name for setting, name in TLS_FILES.items()}


def open_authority(folder: Path) -> WatchedFiles[KeyPair]:
    """Reads an authority. Its certificate may be followed by others that are trusted too.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    cert = folder / "ca.crt"
    key = folder / "ca.key"

    def read(contents: Sequence[bytes]) -> KeyPair:
        check_pair(pair := KeyPair(*contents), str(cert), str(key))
        return pair

    return WatchedFiles([cert, key], read)


def make_missing_authority(folder: Path) -> None:
    """Creates an authority, unless the folder has one. Several processes may call this at once.

    Raises:
        DilocoError: DISK_FULL or STORAGE_FAILED.
    """
    cert = folder / "ca.crt"
    with storage_errors(folder, "reading"):
        if presence.exists(cert):  # The folder may be read-only.
            return
    with locked(folder):
        if not presence.exists(cert):
            pair = new_authority(AUTHORITY_NAME, now=datetime.now(UTC), days=AUTHORITY_DAYS)
            write_file(folder / "ca.key", pair.key, mode=KEY_MODE)
            write_file(cert, pair.cert)


@contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Creates a private folder, and keeps out other writers, also on machines that share it.

    Raises:
        DilocoError: DISK_FULL or STORAGE_FAILED.
    """
    with storage_errors(folder, "using"):
        make_private_folder(folder)
        lock = (folder / ".lock").open("ab")
    with lock:
        with suppress(OSError):  # Some cluster file systems have no locks.
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield

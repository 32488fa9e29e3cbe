"""Writes files atomically, creates private folders, and converts disk errors to ``DilocoError``."""

import errno
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from decoupled_diloco import open_files, presence
from decoupled_diloco.errors import DilocoError, Reason

NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
"""Error numbers of a full disk, an exceeded quota and a limit on file sizes."""


@contextmanager
def storage_errors(path: Path, doing: str = "using", *, num_bytes: int = 0) -> Iterator[None]:
    """Turns an OSError raised inside into one clear error that names ``path``.

    Args:
        path: the file or folder being accessed.
        doing: the operation, such as "writing".
        num_bytes: size of the attempted write, if it is known.

    Raises:
        DilocoError: DISK_FULL for one of `NO_ROOM`, else STORAGE_FAILED.
    """
    try:
        yield
    except OSError as error:
        why = error.strerror or error
        if error.errno in NO_ROOM:
            needed = f" for {num_bytes} bytes" if num_bytes else ""
            message = f"no room{needed} at {path} ({why}); free some space or raise the quota there"
            raise DilocoError(
                Reason.DISK_FULL, message, path=path, needed_bytes=num_bytes
            ) from error
        remedy = "check the path, its permissions and its disk"
        if error.errno == errno.EMFILE:
            remedy = open_files.REMEDY
        message = f"{doing} {path} failed: {why}; {remedy}"
        raise DilocoError(Reason.STORAGE_FAILED, message, path=path) from error


def make_private_folder(path: Path) -> None:
    """Creates a folder and its missing parents, which other accounts cannot enter.

    Within a group's folder, which has the setgid bit or a default ACL, the group keeps the access
    that the umask or the ACL gives it. A folder that exists keeps its permissions.

    Raises:
        OSError: as `Path.mkdir`.
    """
    if not presence.exists(path.parent):
        make_private_folder(path.parent)
    is_shared = bool(path.parent.stat().st_mode & stat.S_ISGID)
    # It may have no default ACL, this may not be Linux, or the path may lie in memory.
    with suppress(OSError, AttributeError, TypeError):
        is_shared |= bool(os.getxattr(path.parent, "system.posix_acl_default"))
    path.mkdir(0o770 if is_shared else 0o700, exist_ok=True)


def fsync_path(path: Path) -> None:
    """Flushes a file or a folder to the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write_atomically(path: Path, write: Callable[[Path], object]) -> None:
    """Writes a file so that a reader sees either the old file or the whole new one.

    Args:
        path: the file to replace; its folder exists.
        write: writes the content to the path it is given (a temporary name beside ``path``).

    Raises:
        DilocoError: DISK_FULL or STORAGE_FAILED; ``path`` is then untouched.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    with storage_errors(path, "writing"):
        try:
            temporary.unlink(missing_ok=True)  # A killed process may have had the same pid.
            write(temporary)
            fsync_path(temporary)
            os.replace(temporary, path)
        finally:
            temporary.unlink(missing_ok=True)
        fsync_path(path.parent)


def write_file(path: Path, content: str | bytes, *, mode: int | None = None) -> None:
    """Like `write_atomically`, for content that is in memory.

    Args:
        path: the file to replace; its folder exists.
        content: bytes, or text to store as UTF-8, with ``?`` for each unpaired surrogate.
        mode: the file's permissions from its first byte on; None leaves them to the umask.
    """
    data = content.encode(errors="replace") if isinstance(content, str) else content

    def write(temporary: Path) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        with os.fdopen(os.open(temporary, flags, 0o666 if mode is None else mode), "wb") as file:
            if mode is not None:
                os.fchmod(file.fileno(), mode)
            file.write(data)

    write_atomically(path, write)

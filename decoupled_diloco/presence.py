"""Tells a missing path from one that cannot be examined, for which these functions raise OSError.

Since Python 3.14, the methods of ``Path`` answer False after any error. A failing disk or a lacking
permission would then pass for a store without positions, or a learner without a checkpoint.
"""

import errno
import stat
from pathlib import Path
from typing import Final

_MISSING: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.EBADF, errno.ELOOP})


def exists(path: Path) -> bool:
    """Whether a path leads to anything."""
    return _mode(path) is not None


def is_file(path: Path) -> bool:
    """Whether a path leads to a regular file."""
    return stat.S_ISREG(_mode(path) or 0)


def is_dir(path: Path) -> bool:
    """Whether a path leads to a folder."""
    return stat.S_ISDIR(_mode(path) or 0)


def _mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except ValueError:  # No file can have this name.
        return None
    except OSError as error:
        if error.errno not in _MISSING:
            raise
        return None

"""The limit on open files, which bounds the connections of a server or a rank."""

import os
import resource
from contextlib import suppress
from typing import Final

USUAL_LIMIT: Final = 1024
"""The soft limit under systemd and containerd."""

REMEDY: Final = "raise the hard limit on open files (`ulimit -Hn`, or LimitNOFILE under systemd)"

_MOST: Final = 1 << 20
"""Linux's default ceiling, which stands in for an unlimited or higher limit."""

_LEAST_RESERVE: Final = 256


def raise_limit() -> None:
    """Raises this process's soft limit to the hard one. It never lowers it, and never fails."""
    if current_limit() < (highest := highest_limit()):
        with suppress(OSError, ValueError):  # A sandbox may forbid it.
            _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
            resource.setrlimit(resource.RLIMIT_NOFILE, (highest, hard))


def current_limit() -> int:
    """Returns how many files this process may open."""
    return _bounded(resource.getrlimit(resource.RLIMIT_NOFILE)[0])


def highest_limit() -> int:
    """Returns how many files this process may open after `raise_limit`."""
    return _bounded(resource.getrlimit(resource.RLIMIT_NOFILE)[1])


def max_connections(limit: int) -> int:
    """Returns how many connections a server with this limit accepts.

    The rest is a reserve for its store, its status page and the connections that it opens itself.
    """
    return limit - min(max(limit // 8, _LEAST_RESERVE), limit // 2)


def limit_for(num_connections: int) -> int:
    """Returns the lowest power of two, from `USUAL_LIMIT` on, that allows so many connections."""
    limit = USUAL_LIMIT
    while max_connections(limit) < num_connections:
        limit *= 2
    return limit


def num_open() -> int:
    """Returns the number of this process's open files; 0 if they cannot be listed."""
    try:
        return len(os.listdir("/dev/fd"))
    except OSError:
        return 0


def _bounded(limit: int) -> int:
    return _MOST if limit == resource.RLIM_INFINITY else min(limit, _MOST)

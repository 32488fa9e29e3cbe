"""Moves a push from an older base onto the published version, on the leader or on a shard."""

import logging
from collections.abc import Callable

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.kernels import Floats, Vector
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.values.versions import Version
from synchronizer_server.fragments.merger import difference
from synchronizer_server.fragments.updates import UpdateHistory

logger = logging.getLogger(__name__)


def is_previous(updates: UpdateHistory, fragment: int, base: Version) -> bool:
    """Whether the newest update of a fragment builds on ``base``, an older version."""
    newest = updates.newest_update(fragment)
    return bool(newest and newest.base and newest.base.digest == base.digest)


def shift_to(
    published: Floats,
    read_base: Callable[[], FragmentState],
    read_update: Callable[[], Vector] | None,
) -> Vector | None:
    """Returns the shift for `Merger.add`, or None if its files are damaged. It blocks.

    Args:
        published: the published copy, fp32 [n].
        read_base: rebuilds the push's base.
        read_update: returns the update from that base, if that `is_previous`. It must then be
            used, because subtracting the two copies would round differently.
    """
    try:
        return read_update() if read_update else difference(published, read_base().published)
    except DilocoError as error:
        # Do not fail: the push is accepted, and this process may hold the run's only intact copy.
        logger.error("a push is merged without being rebased: %s", error)
        return None

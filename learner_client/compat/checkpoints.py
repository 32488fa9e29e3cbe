"""The keys and markers by which checkpoints are exchanged with earlier releases."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

FORMAT_PREFIX: Final = "checkpoint format "
FORMAT_KEYS: Final = {
    2: f"{FORMAT_PREFIX}2, which needs release 0.3.0 or later",
    3: f"{FORMAT_PREFIX}3, which needs release 0.5.0 or later",
}
"""Format 2 has ``extra``, and format 3 an island's index there. Releases before 0.3.0 check no
version, but their error quotes the first unknown key in alphabetical order, which is one of these.
"""

LISTED_INDEX: Final = "ranks"
"""The key of an island's index in format 2, which lists every tensor of every rank."""

NUMBERED_GROUPS: Final = "@optimizer groups"
"""The key in ``extra`` under which releases up to 0.7.0 keep an optimizer's learned group values.

It is still written for them, and read from a file whose notes lack the groups.
"""

USED_IN_ANY_TERM: Final = b"used\n"
"""Release 0.2.0 marks a used file so. Later ones write the term that began with the restore."""


def upgrade_listed_rank(rank: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns one rank of a `LISTED_INDEX` with the ``kinds`` of its optimizer state.

    Release 0.3.0 listed only the state's keys. Each tensor is taken to have the shape of its
    parameter's shard, until its file shows otherwise.
    """
    if "kinds" in rank:
        return rank
    kinds = {}
    for key in rank["inner"]:
        parameter = key.removeprefix("optimizer.").rpartition(".")[0]
        shape = tuple(stop - start for start, stop in rank["boxes"].get(parameter, ()))
        kinds[key] = (shape, "", "")
    return {**rank, "kinds": kinds}

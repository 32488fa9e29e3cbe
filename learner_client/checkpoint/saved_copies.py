"""The published copies in a restored checkpoint, so that a learner downloads only the updates.

One process saves fragment P as ``published.P`` in `TrainingState.learner`. Each rank of an island
saves its range as ``published.P.START`` in its own file. A restore never depends on them, because
the leader replaces whatever is missing or has an unknown digest.
"""

import logging
import re
from collections.abc import Iterable
from typing import Final

import torch

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.layout import Fragment
from learner_client.checkpoint.rank_files import ShardReader
from learner_client.model.buffer_pool import host_vector
from learner_client.model.handles import Published

_LOG: Final = logging.getLogger("learner_client")
_KEY: Final = re.compile(r"published\.(\d+)(?:\.(\d+))?")

SavedRanges = dict[int, dict[int, torch.Tensor]]
"""Vectors of fp32, by fragment and first element."""


def range_key(fragment: int, start: int) -> str:
    """Returns the name under which a rank saves its range."""
    return f"published.{fragment}.{start}"


def read_ranges(reader: ShardReader, rank: int, world_size: int) -> SavedRanges:
    """Returns the ranges in this rank's share of the files, as views of the mapped files."""
    ranges: SavedRanges = {}
    writers = (x for x in range(reader.num_ranks) if x * world_size // reader.num_ranks == rank)
    for writer in writers:
        try:
            tensors = reader.file(writer).learner
        except DilocoError as error:  # A replica's file may be on a machine that is gone.
            _LOG.warning("the published weights of rank %d must be downloaded: %s", writer, error)
            continue
        for key, vector in tensors.items():
            if (match := _KEY.fullmatch(key)) and (vector.dtype, vector.ndim) == (torch.float32, 1):
                ranges.setdefault(int(match[1]), {})[int(match[2] or 0)] = vector
    return ranges


def is_covered(fragment: Fragment, spans: Iterable[tuple[int, int]]) -> bool:
    """Whether pairs of start and stop hold each element of a fragment exactly once."""
    end = 0
    for start, stop in sorted(spans):
        if start != end:
            return False
        end = stop
    return end == fragment.num_elements


class SavedCopies:
    """Holds one process's ranges from the restore until the join. An island has a subclass."""

    def __init__(self) -> None:
        self._ranges: SavedRanges = {}

    def keep(self, ranges: SavedRanges) -> None:
        """Replaces the ranges that it holds."""
        self._ranges = ranges

    def assemble(self, fragment: Fragment) -> Published | None:
        """Returns a fragment's published copy, or None unless all of it was saved. It blocks."""
        if not is_covered(fragment, self._spans(fragment.index)):
            return None
        vectors = [vector for _, vector in sorted(self._ranges[fragment.index].items())]
        return torch.cat(vectors, out=host_vector(fragment.num_elements))

    def _spans(self, fragment: int) -> list[tuple[int, int]]:
        return [(start, start + len(x)) for start, x in self._ranges.get(fragment, {}).items()]

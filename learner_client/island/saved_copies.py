"""Saves the ranks' ranges of the published copies in an island's checkpoint, and loads them.

With these copies, a restarted island downloads only the updates that it has missed. It may have a
different number of ranks, so each saved range is sent to the ranks that own its elements now.

Each rank keeps its range in ``calls.held``, under the number of a handle that rank 0 holds. With
``num_shards=0``, a part is a rank's whole range, so a rank has at most one part.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decoupled_diloco.layout import Fragment
from learner_client.checkpoint.saved_copies import SavedCopies, is_covered, range_key
from learner_client.island.exchange import FragmentExchange
from learner_client.island.mover import FragmentMover
from learner_client.island.rpc.calls import Call, Calls
from learner_client.model.buffer_pool import host_vector
from learner_client.model.handles import Published, PublishedHandle

CopyNumbers = Mapping[int, int]
"""For each fragment, the number of its published copy in ``calls.held``."""


class _SavedRange(NamedTuple):
    """Elements of a fragment that one rank has read from the checkpoint."""

    start: int
    stop: int
    rank: int


class IslandCopies(SavedCopies):
    """The `SavedCopies` of an island. Ranges move between ranks only if the layout has changed."""

    def __init__(self, calls: Calls, exchange: FragmentExchange, mover: FragmentMover) -> None:
        super().__init__()
        self._calls = calls
        self._exchange = exchange
        self._mover = mover
        calls.jobs.add(self._list_saved, self._assemble)

    # -- on rank 0 -------------------------------------------------------------------------

    def numbers_of(self, published: Mapping[int, Published]) -> CopyNumbers:
        """Returns the argument of `own_ranges`. Keep ``published`` until all ranks have used it."""
        return {fragment: self._calls.held.number(x) for fragment, x in published.items()}

    def assemble(self, fragment: Fragment) -> PublishedHandle | None:
        """Returns a fragment's published copy from the checkpoint; None if elements are missing."""
        self._mover.plan(fragment)  # Divides the fragment into the ranks' ranges.
        replies = self._calls.run(self._list_saved, fragment.index)
        saved = sorted(x for reply in replies for x in reply)
        if not is_covered(fragment, ((x.start, x.stop) for x in saved)):
            return None
        published = self._calls.held.add(PublishedHandle())
        self._calls.run(self._assemble, fragment.index, saved, self._calls.held.number(published))
        return published

    # -- on every rank ---------------------------------------------------------------------

    def own_ranges(self, published: CopyNumbers) -> dict[str, Tensor]:
        """Returns the tensors for this rank's file. They never change, and so are not copied."""
        return {
            range_key(fragment, part.elements.start): self._calls.held.shares[number]
            for fragment, number in published.items()
            for part in self._exchange.own_parts(fragment, num_shards=0)
        }

    def _list_saved(self, _: Call, fragment: int) -> list[_SavedRange]:
        return [_SavedRange(start, stop, self._calls.rank) for start, stop in self._spans(fragment)]

    def _assemble(
        self, call: Call, fragment: int, saved: Sequence[_SavedRange], number: int
    ) -> None:
        """Fills this rank's range from the saved ranges of all ranks, as the value ``number``."""
        rank = self._calls.rank
        own = self._exchange.own_parts(fragment, num_shards=0)
        vector = host_vector(sum(part.elements.num_elements for part in own))
        targets: dict[int, list[Tensor]] = {}
        for part in own:
            for start, stop, reader in saved:
                if len(target := _overlap(vector, part.elements.start, start, stop)):
                    targets.setdefault(reader, []).append(target)

        sends = self._cut_by_owner(fragment)
        kept = {rank: sends.pop(rank)} if rank in sends else {}
        receives = {
            reader: host_vector(sum(map(len, views)))
            for reader, views in targets.items()
            if reader != rank
        }
        call.exchange(sends.items(), receives.items())
        for reader, flat in (receives | kept).items():
            pieces = torch.split_with_sizes(flat, list(map(len, targets[reader])))
            for target, piece in zip(targets[reader], pieces, strict=True):
                target.copy_(piece)
        self._calls.held.shares[number] = vector

    def _cut_by_owner(self, fragment: int) -> dict[int, Tensor]:
        """Returns the saved elements on this rank, end to end, by the rank that owns them now."""
        saved = sorted(self._ranges.get(fragment, {}).items())
        cut = {}
        for part in self._exchange.parts(fragment, num_shards=0):
            pieces = [
                _overlap(vector, vector_start, part.elements.start, part.elements.stop)
                for vector_start, vector in saved
            ]
            if any(map(len, pieces)):
                cut[part.rank] = torch.cat(pieces)
        return cut


def _overlap(vector: Tensor, vector_start: int, start: int, stop: int) -> Tensor:
    """Returns the view of ``vector`` that holds fragment elements ``start`` to ``stop``, if any."""
    return vector[max(start - vector_start, 0) : max(stop - vector_start, 0)]

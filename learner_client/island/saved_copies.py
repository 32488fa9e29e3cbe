"""Saves the ranks' ranges of the published copies in an island's checkpoint, and loads them.

With these copies, a restarted island downloads only the updates that it has missed. It may have a
different number of ranks, so each saved range is sent to the ranks that own its elements now.

With ``num_shards=0``, a part is a rank's whole range, so a rank has at most one part.
"""

import itertools
from collections.abc import Mapping

from torch import Tensor

from decoupled_diloco.layout import Fragment
from learner_client.checkpoint.saved_copies import SavedCopies, is_covered, range_key
from learner_client.island import transfers
from learner_client.island.blocks import Run, Vector
from learner_client.island.exchange import FragmentExchange
from learner_client.island.rpc.calls import Call, Calls
from learner_client.model.handles import Handle, PublishedHandle
from learner_client.model.sharding import Holders, Shard, Sharding

_Spans = list[tuple[int, int]]
"""The start and stop of each range that one rank has read from the checkpoint."""


class IslandCopies(SavedCopies):
    """The `SavedCopies` of an island. Ranges move between ranks only if the layout has changed."""

    def __init__(self, calls: Calls, exchange: FragmentExchange) -> None:
        super().__init__()
        self._calls = calls
        self._exchange = exchange
        calls.jobs.add(self._list_saved, self._assemble)

    def assemble(self, fragment: Fragment) -> PublishedHandle | None:
        """On rank 0, returns a fragment's saved published copy; None if elements are missing."""
        index = self._exchange.plan_once(fragment)
        spans_by_rank = self._calls.run(self._list_saved, index)
        if not is_covered(fragment, itertools.chain(*spans_by_rank)):
            return None
        self._calls.run(self._assemble, index, spans_by_rank, published := PublishedHandle())
        return published

    def own_ranges(self, published: Mapping[int, Handle[Tensor]]) -> dict[str, Tensor]:
        """Returns the tensors for this rank's file. They never change, and so are not copied."""
        return {
            range_key(fragment, part.elements.start): handle.share
            for fragment, handle in published.items()
            for part in self._exchange.own_parts(fragment, num_shards=0)
        }

    def _list_saved(self, _: Call, fragment: int) -> _Spans:
        return self._spans(fragment)

    def _assemble(
        self, call: Call, fragment: int, spans_by_rank: list[_Spans], published: Handle[Tensor]
    ) -> None:
        """Fills this rank's range. The saved ranges count as the shards of one tensor."""
        saved = [(span, rank) for rank, spans in enumerate(spans_by_rank) for span in spans]
        sharding = Sharding(Shard((span,), rank, i) for i, (span, rank) in enumerate(saved))
        holders = Holders(sharding, (str(start) for (start, _), _ in saved))
        parts = self._exchange.parts(fragment, num_shards=0)
        vector = Vector([Run(((0, parts[-1].elements.stop),), holders)], self._calls.machines)
        routing = vector.routing(call.rank, {x.rank: x.elements[1:] for x in parts})
        published.share = transfers.read(call, routing, lambda x: self._ranges[fragment][int(x)])

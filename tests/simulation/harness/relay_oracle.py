"""The invariants of a site's sum. `merge_oracle` checks its values."""

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from decoupled_diloco.codecs import get_codec
from decoupled_diloco.kernels import Doubles, Floats, Sum, Units
from decoupled_diloco.layout import Range
from decoupled_diloco.v1 import types_pb2
from synchronizer_server.core.events import PushKey


class Weighted(NamedTuple):
    """An accepted push: its outer gradient, fp32 [n], and its weight."""

    vector: Floats
    weight: float


@dataclass(slots=True, eq=False)
class SiteSum:
    """Pushes that a leader has accepted together.

    Attributes:
        keys: the pushes that the leader takes the sum to stand for.
        pushes: those that it has accepted.
        vector: what the relays have sent, fp32 [n]; None until the leader adds it to its round.
        codec: the codec of that.
    """

    keys: tuple[PushKey, ...]
    pushes: list[Weighted] = field(default_factory=list)
    vector: Floats | None = None
    codec: str = ""

    @property
    def weight(self) -> float:
        """The weight of all its pushes."""
        return math.fsum(x.weight for x in self.pushes)

    def norms(self, units: Units) -> Doubles:
        """Returns the weighted mean of its pushes' norms, to the last bit, fp64 [units]."""
        norms = (x.weight / self.weight * Sum(x.vector, units=units).norms() for x in self.pushes)
        return sum(norms, np.zeros(len(units)))


class SumOracle:
    """Knows what the relays have sent, and which pushes the leaders have taken that for."""

    def __init__(self) -> None:
        self._sent: defaultdict[PushKey, dict[int, tuple[str, Floats]]] = defaultdict(dict)
        self._latest: SiteSum | None = None

    def on_sent(
        self, key: PushKey, shard: int, encoding: types_pb2.Encoding, payload: bytes
    ) -> None:
        """Notes one range of a sum."""
        vector = get_codec(encoding.codec).decode(payload, encoding.num_elements)
        self._sent[key][shard] = encoding.codec, vector

    def on_event(self, keys: tuple[PushKey, ...]) -> None:
        """Notes the pushes whose sum a leader reports to its core; none for any other event."""
        self._latest = SiteSum(keys) if keys else None

    def on_accepted(self, key: PushKey, push: Weighted) -> SiteSum | None:
        """Returns the sum in which a push has come, if any."""
        if self._latest is None or key not in self._latest.keys:
            return None
        self._latest.pushes.append(push)
        return self._latest

    def is_summed(self, key: PushKey) -> bool:
        """Returns whether the latest event has reported a sum with this push."""
        return self._latest is not None and key in self._latest.keys

    def on_added(self, key: PushKey, ranges: Sequence[Range]) -> bool:
        """Checks a vector that a leader adds to a round. Returns whether it is a sum."""
        if key not in self._sent:
            return False
        total = self._latest
        parts = [self._sent[key][x.shard] for x in ranges]
        assert total is not None, f"{key} is added, and no push was accepted for it"
        assert len(total.pushes) == len(total.keys), f"{key} holds a push that was not accepted"
        total.codec = parts[0][0]
        total.vector = np.concatenate([x for _, x in parts])
        return True

"""Describes a rank's optimizer state, and finds out whether its replicas are equal.

Equal replicas are saved or sent only once, but an optimizer may keep different state on each rank.
A tensor's *kind* is its shape, its dtype and a digest, which is empty if no replica differs.
"""

import functools
from collections import Counter
from collections.abc import Iterable

from torch import Tensor

from learner_client.checkpoint.checksums import digest_of_values, digests_of
from learner_client.checkpoint.outline import Tensors
from learner_client.checkpoint.resharding import Kind, renamed
from learner_client.island.rpc.ranks import Ranks
from learner_client.island.whole_model import WholeModel
from learner_client.model.boxes import Box
from learner_client.model.inner_state import parameter_of
from learner_client.model.sharding import Sharding
from learner_client.model.tensors import local_tensor


class StateKinds:
    """Hashes each tensor that may have a replica, on the tensor's own device.

    The ranks that hold the same boxes form a *group*. They compare one digest of all that they have
    in common. Only if those digests disagree does the group describe each tensor by its own digest.
    """

    def __init__(self, ranks: Ranks, model: WholeModel, state: Tensors) -> None:
        self._ranks = ranks
        self._model = model
        self._local = {key: local_tensor(x) for key, x in state.items()}
        self._groups: dict[frozenset[int], list[str]] = {}
        everyone = frozenset(range(ranks.world_size))
        group_of = functools.cache(_group_of)
        for key, tensor in self._local.items():
            name = parameter_of(key)
            group = everyone
            if name in model.boxes:  # The state belongs to a parameter.
                group = group_of(model.sharding_of(name), self._box_of(key))
            if group and tensor.numel():
                self._groups.setdefault(group, []).append(key)
        keys = [key for each in self._groups.values() for key in each]
        self._digests = dict(zip(keys, digests_of([self._local[x] for x in keys]), strict=True))

    def compare(self) -> dict[str, Kind]:
        """Returns this rank's kinds by key. A collective."""
        summaries = {group: self._summarize(group, keys) for group, keys in self._groups.items()}
        # After this all-gather, a group agrees if its summary appears once for each member.
        counts = Counter(x for row in self._ranks.share([*summaries.values()]) for x in row)
        differing = (group for group, x in summaries.items() if not x or counts[x] != len(group))
        digests = {key: self._digests[key] for group in differing for key in self._groups[group]}
        return {key: _kind_of(x, digests.get(key, "")) for key, x in self._local.items()}

    def _box_of(self, key: str) -> Box:
        """Returns the box of a key's parameter; ``()`` for a scalar, which all its holders have."""
        return self._model.boxes.get(parameter_of(key), ()) if self._local[key].ndim else ()

    def _summarize(self, group: frozenset[int], keys: Iterable[str]) -> str | None:
        """Returns one digest of all tensors that this rank has in common with a group.

        It returns None if this rank's own copies differ, which can happen with tied weights.
        """
        found: dict[tuple[str, Box], str] = {}
        for key in keys:
            shard = whole_key(self._model, key), self._box_of(key)
            if found.setdefault(shard, self._digests[key]) != self._digests[key]:
                return None
        return digest_of_values(sorted(group), sorted(found.items()))


def whole_key(model: WholeModel, key: str) -> str:
    """Translates a rank's state key to use its parameter's name in the whole model."""
    return renamed(key, model.name_of(parameter_of(key)))


def _group_of(sharding: Sharding, box: Box) -> frozenset[int]:
    """Returns the ranks that train a box, or an empty set if fewer than two do.

    The box ``()`` stands for a scalar, and selects the sources of all boxes.
    """
    ranks = [x.rank for x in sharding.shards if x.is_source and box in ((), x.box)]
    return frozenset(ranks if len(ranks) > 1 else ())


def _kind_of(tensor: Tensor, digest: str) -> Kind:
    return tuple(tensor.shape), str(tensor.dtype).removeprefix("torch."), digest

"""Finds out which ranks of an island train on the same batch, and counts each batch once.

Under tensor or pipeline parallelism, several ranks work on one batch. They form a *batch group*.
Summing their tokens would overstate the island's work, and so its weight in the merge.
"""

import functools
import hashlib
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from decoupled_diloco.errors import Reason, invalid
from learner_client.island.rpc.ranks import Ranks
from learner_client.model.boxes import Box
from learner_client.model.views import box_of
from learner_client.participant import Step
from learner_client.private_names import log_warning

_DATA_DIMENSION: Final = re.compile(r"dp|data|batch|replica|^ep$", re.IGNORECASE)
"""Matches the names of the mesh dimensions along which ranks read different batches."""


BatchGroups = Sequence[Sequence[int]]
"""The ranks that share each batch of a step, by data-parallel rank."""


class _Coordinate(NamedTuple):
    """A rank's index in its data-parallel group, and that group's size.

    ``holding`` is a digest of which elements the rank holds; None if the script gave the numbers.
    """

    group_rank: int
    group_size: int
    holding: str | None


def find_batch_groups(
    ranks: Ranks,
    parts: Sequence[nn.Module],
    given: tuple[int, int] | None,
    blocks: Mapping[str, Sequence[Box]] | None = None,
) -> BatchGroups:
    """Returns the batch groups, from each rank's ``given`` index and count, or from the model.

    It is a collective. DDP, FSDP2 or a named mesh dimension determines a rank's data-parallel
    index. Ranks that have the same index and hold the same elements are replicas which the script
    keeps equal by itself, so each has its own batch. ``parts`` are this rank's modules, and
    ``blocks`` the boxes of its parameters that the script has described with a placement.

    Raises:
        UsageError: ``CONFIG_INVALID`` if the ranks' values do not fit together.
    """

    def locate() -> _Coordinate:
        if given is None:
            return _infer_coordinate(parts, blocks)
        index, count = given
        return _Coordinate(int(index), int(count), holding=None)

    # Each rank locates itself, all raise if one fails, and the results are all-gathered.
    coordinates = [_Coordinate(*row) for row in ranks.share(ranks.on_each(locate))]
    num_replicas = Counter[tuple[int, str | None]]()
    group_of_rank = []
    for index, count, holding in coordinates:
        # The n-th replica of a coordinate belongs to the n-th set of ``count`` groups.
        group_of_rank.append(index + count * num_replicas[index, holding])
        if holding is not None:
            num_replicas[index, holding] += 1
    group_counts = {
        count * max(num_replicas[index, holding], 1) for index, count, holding in coordinates
    }
    num_groups = min(group_counts)
    if len(group_counts) > 1 or set(group_of_rank) != set(range(num_groups)):
        how = "are" if given is not None else "seem to be"
        raise invalid(
            f"the data-parallel ranks {how} {[tuple(x[:2]) for x in coordinates]}, as "
            "(index, count) by rank; check that all ranks have the same model, or pass "
            "data_parallel on every rank, with one count and every index below it"
        )
    groups: list[list[int]] = [[] for _ in range(num_groups)]
    for rank, index in enumerate(group_of_rank):
        groups[index].append(rank)
    return groups


def combine_steps(steps: Sequence[Step], groups: BatchGroups) -> Step:
    """Combines the ranks' steps into the island's step, in which each batch counts once.

    A step is its tokens, its loss and its samples. Each group contributes the largest counts among
    its ranks, and the groups' losses are weighted by their tokens.

    Raises:
        UsageError: ``CONFIG_INVALID`` for a negative count, or if only some ranks count samples.
    """
    tokens, _, samples = zip(*steps, strict=True)
    sample_counts = [n for n in samples if n is not None]
    is_counted_by_some = 0 < len(sample_counts) < len(steps)
    if min(*tokens, *sample_counts, 0) < 0 or is_counted_by_some:
        raise invalid(
            f"by rank, num_tokens is {tokens} and num_samples {samples}; each must be >= 0, and "
            "num_samples must be given by all ranks or by none"
        )
    group_tokens = [max(tokens[rank] for rank in group) for group in groups]
    losses = [
        (size, loss)
        for size, group in zip(group_tokens, groups, strict=True)
        if size and (loss := _loss_of([steps[rank] for rank in group])) is not None
    ]
    mean = sum(n * loss for n, loss in losses) / sum(n for n, _ in losses) if losses else None
    group_samples = (max(sample_counts[rank] for rank in group) for group in groups)
    return sum(group_tokens), mean, sum(group_samples) if sample_counts else None


def _loss_of(steps: Sequence[Step]) -> float | None:
    """Returns a group's mean loss, over the ranks that also count tokens if there are any.

    In a pipeline, only the last stage has a loss.
    """
    losses = [(bool(num_tokens), loss) for num_tokens, loss, _ in steps if loss is not None]
    chosen = [loss for has_tokens, loss in losses if has_tokens] or [loss for _, loss in losses]
    return sum(chosen) / len(chosen) if chosen else None


def _infer_coordinate(parts: Sequence[nn.Module], blocks: object) -> _Coordinate:
    """Returns this rank's coordinate in its largest data-parallel group."""
    # The largest counts, because experts are sharded over fewer ranks than other parameters.
    groups = ((size, index) for part in parts for index, size in _find_data_parallel_groups(part))
    count, index = max(groups, default=(1, 0))
    holding = [(name, box_of(name, x)) for part in parts for name, x in part.named_parameters()]
    return _Coordinate(index, count, hashlib.sha256(repr((holding, blocks)).encode()).hexdigest())


def _fsdp_ranks_of(module: Any) -> list[list[int]]:  # noqa: ANN401 - FSDP2's private state
    """Returns the ranks over which FSDP2 spreads each group of a module's parameters."""
    try:
        state = module._get_fsdp_state()
        # PyTorch 2.11 and earlier have one group of parameters per module.
        groups = getattr(state, "_fsdp_param_groups", None) or [state._fsdp_param_group]
        return [x.mesh_info.mesh.mesh.flatten().tolist() for x in groups if x]
    except AttributeError as error:
        _warn_of_unknown_meshes(str(error.name))
        return []


@functools.cache
def _warn_of_unknown_meshes(name: str) -> None:
    """Warns that FSDP2 lacks a private attribute. The cache makes it warn only once."""
    log_warning(
        Reason.FEATURE_DISABLED,
        f"FSDP2 lacks {name} in this version of torch, so only the names of a mesh's dimensions "
        "tell which ranks share a batch; pass data_parallel=(rank, count) to the Island",
    )


def _find_data_parallel_groups(model: nn.Module) -> Iterator[tuple[int, int]]:
    """Yields this rank's index in each data-parallel group of a model, with the group's size."""
    for module in model.modules():
        if isinstance(module, DistributedDataParallel):
            yield module.process_group.rank(), module.process_group.size()
        elif isinstance(module, FSDPModule):
            for members in _fsdp_ranks_of(module):
                yield members.index(dist.get_rank()), len(members)
    for mesh in {x.device_mesh for x in model.parameters() if isinstance(x, DTensor)}:
        index = 0
        count = 1
        # Not strict: a mesh may lack names, or not include this rank. It then yields (0, 1).
        dimensions = zip(
            mesh.mesh_dim_names or (), mesh.get_coordinate() or (), mesh.shape, strict=False
        )
        for name, coordinate, size in dimensions:
            if _DATA_DIMENSION.search(name):
                index = index * size + coordinate
                count *= size
        yield index, count

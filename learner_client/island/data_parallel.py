"""Finds out which ranks of an island train on the same batch, and counts each batch once."""

from __future__ import annotations

import functools
import hashlib
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from decoupled_diloco.errors import Reason, UsageError
from learner_client.island.rpc.ranks import Ranks
from learner_client.model.boxes import Box
from learner_client.model.views import box_of
from learner_client.participant import Step
from learner_client.private_names import log_warning

_DATA_DIMENSION: Final = re.compile(r"dp|data|batch|replica|^ep$", re.IGNORECASE)
"""Matches the names of the mesh dimensions along which ranks read different batches."""


Batches = Sequence[Sequence[int]]
"""The ranks that share each batch of a step, by data-parallel rank."""


def find_batches(
    ranks: Ranks,
    parts: Sequence[nn.Module],
    given: tuple[int, int] | None,
    blocks: Mapping[str, Sequence[Box]] | None = None,
) -> Batches:
    """Combines the ranks' arguments ``data_parallel``, or else infers it. A collective.

    DDP, FSDP2 or a named mesh dimension gives a rank its place within a group. Ranks that have the
    same place and hold the same elements are replicas, which the script keeps equal by itself.
    ``blocks`` are those of the rank's placements.

    Raises:
        UsageError: ``CONFIG_INVALID`` if the ranks' values do not fit together.
    """
    own = ranks.on_each(
        lambda: _inferred(parts, blocks) if given is None else [*map(int, given), None]
    )
    rows: list[Any] = ranks.share(own)
    seen: dict[tuple[int, str], int] = {}
    places = []
    for index, count, holding in rows:
        replica = seen[index, holding] = seen.get((index, holding), -1) + 1
        places.append(index if holding is None else index + count * replica)
    degrees = {count * (1 if x is None else seen[index, x] + 1) for index, count, x in rows}
    if len(degrees) > 1 or set(places) != set(range(degree := min(degrees))):
        how = "are" if given is not None else "seem to be"
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"the data-parallel ranks {how} {[tuple(x[:2]) for x in rows]}, as (index, count) by "
            "rank; check that all ranks have the same model, or pass data_parallel on every rank, "
            "with one count and every index below it",
        )
    batches: list[list[int]] = [[] for _ in range(degree)]
    for rank, place in enumerate(places):
        batches[place].append(rank)
    return batches


def summed(steps: Sequence[Step], batches: Batches) -> Step:
    """Combines the ranks' steps into the island's step, in which each batch counts once.

    Raises:
        UsageError: ``CONFIG_INVALID`` for a negative count, or if only some ranks count samples.
    """
    tokens, _, samples = zip(*steps, strict=True)
    counted = [n for n in samples if n is not None]
    if min(*tokens, *counted, 0) < 0 or len(counted) not in (0, len(steps)):
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"by rank, num_tokens is {tokens} and num_samples {samples}; each must be >= 0, and "
            "num_samples must be given by all ranks or by none",
        )
    sizes = [max(tokens[rank] for rank in batch) for batch in batches]
    losses = [
        (size, loss)
        for size, batch in zip(sizes, batches, strict=True)
        if size and (loss := _loss_of([steps[rank] for rank in batch])) is not None
    ]
    mean = sum(n * loss for n, loss in losses) / sum(n for n, _ in losses) if losses else None
    num_samples = (
        sum(max(counted[rank] for rank in batch) for batch in batches) if counted else None
    )
    return sum(sizes), mean, num_samples


def _loss_of(steps: Sequence[Step]) -> float | None:
    """Returns a batch's loss. In a pipeline, only the last stage has one."""
    losses = [(bool(n), loss) for n, loss, _ in steps if loss is not None]
    chosen = [loss for has_tokens, loss in losses if has_tokens] or [loss for _, loss in losses]
    return sum(chosen) / len(chosen) if chosen else None


def _inferred(parts: Sequence[nn.Module], blocks: object) -> list[object]:
    # Experts are sharded over fewer data-parallel ranks than the other parameters.
    count, index = max(((n, i) for part in parts for i, n in _places(part)), default=(1, 0))
    holding = [(name, box_of(name, x)) for part in parts for name, x in part.named_parameters()]
    return [index, count, hashlib.sha256(repr((holding, blocks)).encode()).hexdigest()]


def _ranks_of(module: Any) -> list[list[int]]:  # noqa: ANN401 - FSDP2's private state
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
    log_warning(
        Reason.FEATURE_DISABLED,
        f"FSDP2 lacks {name} in this version of torch, so only the names of a mesh's dimensions "
        "tell which ranks share a batch; pass data_parallel=(rank, count) to the Island",
    )


def _places(model: nn.Module) -> Iterator[tuple[int, int]]:
    """Yields this rank's index in each data-parallel group of a model, with the group's size."""
    for module in model.modules():
        if isinstance(module, DistributedDataParallel):
            yield module.process_group.rank(), module.process_group.size()
        elif isinstance(module, FSDPModule):
            for members in _ranks_of(module):
                yield members.index(dist.get_rank()), len(members)
    for mesh in {x.device_mesh for x in model.parameters() if isinstance(x, DTensor)}:
        index = 0
        count = 1
        places = zip(
            mesh.mesh_dim_names or (), mesh.get_coordinate() or (), mesh.shape, strict=False
        )
        for name, at, size in places:
            if _DATA_DIMENSION.search(name):
                index = index * size + at
                count = count * size
        yield index, count

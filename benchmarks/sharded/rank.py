"""A rank of a real `Island` with a bf16 model in Llama's shapes, whose inner steps add noise.

python -m benchmarks.sharded.rank ANSWERS ADDRESS MILLIONS

It joins, trains until the run is complete, and compares an export with what it holds. Each of the
three waits for a line of standard input, which for the last is the export's directory, and writes
one line of JSON to the file ANSWERS.
"""

import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import safetensors
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from benchmarks.island.rank import shards_of
from benchmarks.load.stubs import TOKENS_PER_STEP
from benchmarks.peers.job import LIMIT_S
from benchmarks.peers.with_ours import Stepper
from benchmarks.peers.worker import MOVE, Answer
from benchmarks.sharded.llama import EMBEDDING, llama
from decoupled_diloco.layout import Fragment, TensorSpec, layout_in
from decoupled_diloco.values.versions import copy_digest
from learner_client import Island

_STRIDE: Final = 24
"""A step moves every 24th row. Moving all rows would take longer than a round."""
_PATIENCE_S: Final = 1.0
"""The longest inner step. It ends earlier when the last one has been pulled."""


def empty_model(tensors: Sequence[TensorSpec]) -> nn.Module:
    """Returns a module with these parameters on the meta device."""
    model = nn.Module()
    for spec in tensors:
        *path, name = spec.name.split(".")
        module = model
        for part in path:
            if not hasattr(module, part):
                module.add_module(part, nn.Module())
            module = module.get_submodule(part)
        values = torch.empty(spec.shape, dtype=torch.bfloat16, device="meta")
        module.register_parameter(name, nn.Parameter(values))
    return model


def sharded_model(tensors: Sequence[TensorSpec]) -> nn.Module:
    """Returns an FSDP2 model, each of whose shards is the product of a random column and row."""
    model = empty_model(tensors)
    fully_shard(model)
    for shard in shards_of(model.to_empty(device="cpu")):
        factors = [(0.14 * torch.randn(size)).bfloat16() for size in shard.shape]
        if len(factors) > 1:
            torch.outer(*factors, out=shard)
        else:
            shard.copy_(factors[0])
    return model


def train(island: Island, shards: Sequence[torch.Tensor], stepper: Stepper) -> float:
    """Steps until the run is complete.

    Returns:
        The lowest cosine, over this rank's matrices, between the move of the published model and
        the direction in which the steps moved it.
    """
    matrices = [x for x in shards if x.dim() > 1]
    directions = [torch.randn(x.shape[1]).bfloat16() for x in matrices]
    before = [x[0].float() for x in matrices]
    while not island.finished:
        for matrix, direction in zip(matrices, directions, strict=True):
            matrix[island.local_step % _STRIDE :: _STRIDE].add_(direction, alpha=MOVE)
        island.step(num_tokens=TOKENS_PER_STEP // island.world_size)
        if island.rank == 0:  # The others wait for it in their next step.
            stepper.wait_for_pull(_PATIENCE_S)
    island.adopt_published(LIMIT_S)
    return min(
        float(torch.cosine_similarity(matrix[0] - first, direction.float(), dim=0))
        for matrix, first, direction in zip(matrices, before, directions, strict=True)
    )


def exported(export: Path, name: str, index: tuple[slice, ...]) -> torch.Tensor:
    """Reads a part of one tensor from the files of an export."""
    for path in export.glob("*.safetensors"):
        with safetensors.safe_open(path, "pt") as file:
            if name in file.keys():  # noqa: SIM118 - no dict
                part: torch.Tensor = file.get_slice(name)[index]
                return part
    raise KeyError(name)


def count_published(export: Path, digests: Mapping[Fragment, bytes]) -> int:
    """Returns the elements of those fragments whose fp32 export has the given digest."""
    count = 0
    for fragment, digest in digests.items():
        parts = [
            exported(export, x.tensor, (*[slice(None)] * x.dim, slice(x.start, x.stop))).flatten()
            for x in fragment.pieces
        ]
        if copy_digest(torch.cat(parts).numpy().data.cast("B")) == digest:
            count += fragment.num_elements
    return count


def count_held(export: Path, shards: Mapping[str, torch.Tensor], rank: int) -> int:
    """Returns the elements of a rank's equal bf16 shards that have the rounded export's bits."""
    count = 0
    for name, shard in shards.items():
        theirs = exported(export, name, (slice(rank * len(shard), (rank + 1) * len(shard)),))
        count += int((theirs.bfloat16().view(torch.int16) == shard.view(torch.int16)).sum())
    return count


def answers(address: str, millions: float) -> Iterator[Answer]:
    """Carries out the three orders."""
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    tensors = llama(millions)
    stepper = Stepper()
    model = sharded_model(tensors)
    shards = dict(zip(dict(model.named_parameters()), shards_of(model), strict=True))
    input()
    with Island(
        model,
        address=address,
        learner_id="learner",
        embedding_names=[EMBEDDING],
        _connect=stepper.connect,
    ) as island:
        yield {}
        input()
        yield {
            "cosine": train(island, list(shards.values()), stepper),
            "global_step": island.global_step,
            "model_bytes": sum(x.nbytes for x in shards.values()),
        }
        export = Path(input())
        versions = island.status.versions
        own = layout_in(island.settings, tensors).fragments[island.rank :: island.world_size]
        yield {
            "published": count_published(export, {x: versions[x.index].digest for x in own}),
            "model": count_held(export, shards, island.rank),
        }
        input()


if __name__ == "__main__":
    with Path(sys.argv[1]).open("a") as file:
        for answer in answers(sys.argv[2], float(sys.argv[3])):
            print(json.dumps(answer), file=file, flush=True)

"""A real `Learner` with a bf16 model in Llama's shapes, whose inner steps add noise.

python -m benchmarks.sharded.learner ANSWERS ADDRESS MILLIONS

It joins, trains until the run is complete, and compares an export with its published copy. Each
of the three waits for a line of standard input, which for the last is the export's directory, and
writes one line of JSON to the file ANSWERS.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import safetensors
import torch
from torch import nn

from benchmarks.load.stubs import TOKENS_PER_STEP
from benchmarks.peers.job import LIMIT_S
from benchmarks.peers.with_ours import Stepper
from benchmarks.peers.worker import MOVE, Answer
from benchmarks.sharded.llama import EMBEDDING, llama
from decoupled_diloco.layout import Layout, TensorSpec, layout_in
from learner_client import Learner

_STRIDE: Final = 24
"""A step moves every 24th row. Moving all rows would take longer than a round."""
_PATIENCE_S: Final = 1.0
"""The longest inner step. It ends earlier when the last one has been pulled."""


def build_model(tensors: Sequence[TensorSpec]) -> nn.Module:
    """Returns a module with these parameters, each the product of a random column and row."""
    model = nn.Module()
    for spec in tensors:
        *path, name = spec.name.split(".")
        module = model
        for part in path:
            if not hasattr(module, part):
                module.add_module(part, nn.Module())
            module = module.get_submodule(part)
        factors = [(0.14 * torch.randn(size)).bfloat16() for size in spec.shape]
        values = torch.outer(*factors) if len(factors) > 1 else factors[0]
        module.register_parameter(name, nn.Parameter(values))
    return model


def train(learner: Learner, model: nn.Module, stepper: Stepper) -> float:
    """Steps until the run is complete.

    Returns:
        The lowest cosine, over the matrices, between the move of the published model and the
        direction in which the steps moved it.
    """
    matrices = [x.detach() for x in model.parameters() if x.dim() > 1]
    directions = [torch.randn(x.shape[1]).bfloat16() for x in matrices]
    before = [x[0].float() for x in matrices]
    while not learner.finished:
        for matrix, direction in zip(matrices, directions, strict=True):
            matrix[learner.local_step % _STRIDE :: _STRIDE].add_(direction, alpha=MOVE)
        learner.step(num_tokens=TOKENS_PER_STEP)
        stepper.wait_for_pull(_PATIENCE_S)
    learner.adopt_published(LIMIT_S)
    return min(
        float(torch.cosine_similarity(matrix[0] - first, direction.float(), dim=0))
        for matrix, first, direction in zip(matrices, before, directions, strict=True)
    )


def count_equal(export: Path, layout: Layout, published: Sequence[torch.Tensor]) -> int:
    """Returns the elements of an fp32 export that have the bits of the published copies."""
    count = 0
    with ExitStack() as stack:
        paths = export.glob("*.safetensors")
        opened = [stack.enter_context(safetensors.safe_open(x, "pt")) for x in paths]
        files = {name: file for file in opened for name in file.keys()}  # noqa: SIM118 - no dict
        for fragment, vector in zip(layout.fragments, published, strict=True):
            for piece, offset in zip(fragment.pieces, fragment.offsets, strict=True):
                whole = files[piece.tensor].get_tensor(piece.tensor).view(torch.int32)
                theirs = whole.narrow(piece.dim, piece.start, piece.stop - piece.start)
                ours = vector[offset : offset + piece.num_elements].view(torch.int32)
                count += int((theirs == ours.view(piece.shape)).count_nonzero())
    return count


def answers(address: str, millions: float) -> Iterator[Answer]:
    """Carries out the three orders."""
    torch.manual_seed(0)
    tensors, stepper = llama(millions), Stepper()
    model = build_model(tensors)
    input()
    with Learner(
        model,
        address=address,
        learner_id="learner",
        embedding_names=[EMBEDDING],
        connect=stepper.connect,
    ) as learner:
        yield {}
        input()
        cosine = train(learner, model, stepper)
        yield {"cosine": cosine, "global_step": learner.global_step}
        export, layout, state = (
            Path(input()),
            layout_in(learner.settings, tensors),
            learner.state_dict(),
        )
        published = [state[f"published.{x.index}"] for x in layout.fragments]
        yield {"num_equal": count_equal(export, layout, published)}
        input()


if __name__ == "__main__":
    with Path(sys.argv[1]).open("a") as file:
        for answer in answers(sys.argv[2], float(sys.argv[3])):
            print(json.dumps(answer), file=file, flush=True)

"""Trains the Flax example, or its twin in PyTorch, and saves each learner's final weights.

The arguments name the library of each learner, as in ``jax torch``. Twins have the same initial
weights, optimizer and schedule.
"""

# ruff: noqa: T201
import os
import sys
import time
from pathlib import Path

import jax
import numpy as np
import optax
import torch
import torch.nn.functional as F
from flax.traverse_util import flatten_dict
from safetensors.torch import save_file
from torch import nn

from learner_client import Learner
from learner_client.integrations.jax import JaxLearner

sys.path.append(str(Path(__file__).parents[2] / "examples"))
import flax_transformer as example

NAME = os.environ["DILOCO_LEARNER_ID"]
WIDTH = example.WIDTH
READY = Path(f"{NAME}.ready")


def schedule_patiently(progress, schedule=example.schedule):
    """Slows down while the peer starts, so that XLA's compilation does not shape the run."""
    if len(list(Path().glob("*.ready"))) < 2:
        time.sleep(1)
    return schedule(progress)


def rename(name):
    return name.removeprefix("blocks.").removeprefix("attention.").replace(".", "_")


def convert(params):
    """Returns the twin's tensors, without the help of the integration."""
    tensors = {}
    for name, leaf in flatten_dict(params, sep=".").items():
        tensor = torch.tensor(np.array(leaf))
        if ".attention." in name:
            tensor = tensor.reshape(-1, WIDTH, WIDTH)
        if name.endswith("kernel"):
            tensor = tensor.mT.contiguous()
        tensors[rename(name)] = tensor.flatten() if name.endswith("scale") else tensor
    return tensors


def compute_twin_loss(model, sequences):
    def normalize(x, name, layer=0):
        return F.rms_norm(x, [WIDTH], model[f"{name}_scale"].view(-1, WIDTH)[layer], 1e-6)

    tokens = torch.tensor(sequences).long()
    x = F.embedding(tokens[:, :-1], model.embed_embedding) + model.positions_embedding
    for i in range(example.NUM_LAYERS):
        normal = normalize(x, "attention_norm", i)
        projected = (F.linear(normal, model[f"{k}_kernel"][i]) for k in ("query", "key", "value"))
        heads = (each.unflatten(2, (example.NUM_HEADS, -1)).transpose(1, 2) for each in projected)
        attended = F.scaled_dot_product_attention(*heads, is_causal=True)
        x = x + F.linear(attended.transpose(1, 2).flatten(2), model.out_kernel[i])
        hidden = F.linear(normalize(x, "mlp_norm", i), model.up_kernel[i])
        x = x + F.linear(hidden.relu(), model.down_kernel[i])
    logits = F.linear(normalize(x, "norm"), model.head_kernel, model.head_bias)
    return F.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


def train_twin():
    model = nn.ParameterDict(convert(example.create_params()))
    optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95), weight_decay=1e-4)
    with Learner(
        model,
        optimizer,
        tokens_per_step=example.BATCH * example.LENGTH,
        embedding_names=["embed_embedding", "positions_embedding"],
    ) as learner:
        READY.touch()
        for batch in learner.batches(example.LOADER):
            optimizer.param_groups[0]["lr"] = example.schedule(learner.progress)
            compute_twin_loss(model, batch).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
    print(f"held-out loss {compute_twin_loss(model, example.HELD_OUT):.6f}")
    save_file(model.state_dict(), f"{NAME}.safetensors")


class ObservedLearner(JaxLearner):
    """Prints the optimizer's count at the join, and each compilation in the loop."""

    def __init__(self, *trees, **options):
        super().__init__(*trees, rename=rename, **options)

    def __enter__(self):
        super().__enter__()
        READY.touch()
        print(f"Adam's count {optax.tree.get(self.opt_state, 'count')}", flush=True)
        jax.monitoring.register_event_duration_secs_listener(self._on_event)
        return self

    def _on_event(self, event, _seconds, **_):
        if event.endswith("backend_compile_duration") and not self.finished:
            print(f"compiled after step {self.local_step}", flush=True)

    def adopt_published(self):
        super().adopt_published()
        save_file(convert(self.params), f"{NAME}.safetensors")


example.schedule = schedule_patiently
if sys.argv[1 + int(NAME[-1])] == "torch":
    train_twin()
else:
    example.JaxLearner = ObservedLearner
    example.train()

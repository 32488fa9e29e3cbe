"""Reads stored files through the public API of whichever version is imported.

record.py keeps what the released version reads, and the tests compare today's readings with it.
"""

import contextlib
import hashlib
import re
import socket
from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np
import torch
from torch import nn

from diloco_fleet.local.plan import free_ports
from learner_client import Learner, load_training_state
from learner_client.train.export import load_model
from tests.compatibility.versions import Source


def digests(tensors: Mapping[str, torch.Tensor]) -> dict[str, str]:
    """A short hash of the dtype, shape and values of each tensor."""
    return {
        name: hashlib.sha256(f"{x.dtype} {_as_text(x)}".encode()).hexdigest()[:12]
        for name, x in tensors.items()
    }


def _as_text(values: torch.Tensor | np.ndarray) -> str:
    """Equals ``str(values.tolist())``, but formats each distinct value of a fragment only once."""
    if not isinstance(values, np.ndarray) or (values.ndim, values.dtype) != (1, np.float32):
        return str(values.tolist())
    distinct, indices = np.unique(values.view(np.uint32), return_inverse=True)
    texts = np.array([repr(x) for x in distinct.view(np.float32).tolist()], dtype=object)
    return f"[{', '.join(texts[indices])}]"


def read_export(run: Path) -> dict[str, object]:
    loaded = load_model(run / "model")
    return {
        "weights": digests(loaded.model.state_dict()),
        "metadata": loaded.metadata,
        "tokens": loaded.tokenizer.encode("naïve").tolist(),
    }


def read_checkpoint(path: Path) -> dict[str, object]:
    """Reads a learner's own checkpoint, or its checkpoint in a snapshot."""
    state = load_training_state(path)
    parts = {name: digests(getattr(state, name)) for name in ("model", "inner", "learner", "rng")}
    return {**parts, "data": state.data}


@contextlib.contextmanager
def serving(source: Source, run: Path) -> Iterator[tuple[str, str]]:
    """Starts a synchronizer on a prepared run; yields its gRPC address and its HTTP URL."""
    address, http = (f"127.0.0.1:{port}" for port in free_ports(0, 0))
    with source.start(
        *("synchronizer_server.cli", "serve", "--address", address, "--http-address", http),
        *("--config", "synchronizer.toml", "--trainer-json-file", "trainer.json"),
        *("--store", "store", "--snapshots", "snapshots"),
        log=run / "synchronizer.log",
    ) as process:
        process.wait_until(lambda: _is_listening(address))
        yield address, f"http://{http}"


def _is_listening(address: str) -> bool:
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def read_published(run: Path, address: str) -> dict[str, object]:
    """Joins with a model of zeros and returns what the synchronizer publishes."""
    model = load_model(run / "model").model
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    with Learner(model, address=address, learner_id="learner-1") as learner:
        return {
            "global_step": learner.adopt_published(),
            "shard": learner.shard,
            "weights": digests(model.state_dict()),
        }


def restore_snapshot(source: Source, run: Path) -> None:
    """Takes the store back to the newest snapshot."""
    arguments = ("restore", "--store", "store", "--snapshots", "snapshots", "--run-id", run.name)
    source.run("synchronizer_server.cli", *arguments, folder=run)


def replay_hash(source: Source, run: Path) -> str:
    """Trains a run again from its tape and its corpus; returns the hash of the final weights."""
    output = source.run("diloco_fleet.cli", "replay", ".", folder=run)
    assert "bit-identical" in output
    return re.search(r"(?m)^hash +(\w+)$", output)[1]


def small_loop() -> tuple[nn.Module, torch.optim.Optimizer, Learner]:
    """The objects whose state the distributed checkpoint holds, before any training."""
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))
    optimizer = torch.optim.AdamW(model.parameters())
    return model, optimizer, Learner(model, learner_id="a", mode="local")


def read_loop(model: nn.Module, optimizer: torch.optim.Optimizer, learner: Learner) -> dict:
    inner = {
        f"{name}.{key}": value
        for name, parameter in model.named_parameters()
        for key, value in optimizer.state[parameter].items()
    }
    steps = {"local_step": learner.local_step, "global_step": learner.global_step}
    return {"model": digests(model.state_dict()), "optimizer": digests(inner), **steps}

"""The bookkeeping of an island of any size, in one process and without touching a weight.

Every rank runs the shipped code on a thread, and records what it receives. Any rank can then repeat
its part alone, to be measured.
"""

from __future__ import annotations

import contextlib
import mmap
import queue
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from math import prod
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate, Shard

from decoupled_diloco.layout import layout_in
from decoupled_diloco.recipes import CLASSIC
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client import OptimizerState, TrainingState
from learner_client.data.position import DataPosition
from learner_client.island.parameters import IslandParameters
from learner_client.island.registry import IslandRegistry
from learner_client.island.replicas import ReplicaCheck
from learner_client.island.rpc.calls import Call
from learner_client.island.rpc.commands import Commands, HandleTable
from learner_client.island.rpc.frames import frame_of, value_of
from learner_client.island.rpc.ranks import Ranks
from learner_client.model.parameters import ModuleParameters
from learner_client.model.safetensors_io import noted, notes_of
from learner_client.model.tensors import local_tensor
from learner_client.private_names import log_warning

PHASES = ("start", "checkpoint", "restore", "donation")
_MAIN = Path("a.safetensors")
_MAP_NORESERVE = 0x4000
_RANKS_PER_MACHINE = 8
_TIMEOUT_S = 600.0

Shapes = dict[str, tuple[int, ...]]


def llama_70b(num_layers: int = 80) -> Shapes:
    """Returns the shapes of Llama 3 70B by name."""
    width = 8192
    hidden = 28672
    keys = 1024
    words = 128256
    layer: Shapes = {f"self_attn_{x}_proj": (width, width) for x in "qo"}
    layer |= {f"self_attn_{x}_proj": (keys, width) for x in "kv"}
    layer |= {f"mlp_{x}_proj": (hidden, width) for x in ("gate", "up")}
    layer |= {"mlp_down_proj": (width, hidden), "input_norm": (width,), "mlp_norm": (width,)}
    body = {f"model_layers_{i}_{k}_weight": x for i in range(num_layers) for k, x in layer.items()}
    return {"embed_tokens": (words, width), **body, "norm": (width,), "lm_head": (words, width)}


class SimulatedIsland:
    """An island that shards every tensor by rows, as FSDP2 does. Creating it runs all ranks.

    Args:
        shapes: the whole model.
        mesh: the number of replicas and the number of shards.
        num_fragments: as in the run's settings.
        recovers: whether a restore and a donation follow the start and the checkpoint.

    Attributes:
        seconds: each rank's CPU time by phase, while all ran together.
    """

    def __init__(
        self,
        shapes: Shapes,
        mesh: tuple[int, int],
        num_fragments: int = 24,
        *,
        recovers: bool = True,
    ) -> None:
        self._shapes = shapes
        self._mesh = mesh
        self._recovers = recovers
        self._files: dict[Path, TrainingState] = {}
        self._network = Network(prod(mesh))
        settings = RunSettings.from_recipe(CLASSIC, num_fragments=num_fragments)
        self._layout = layout_in(settings, ModuleParameters(self._build(0)[0]).tensors)
        with self._without_data():
            self.seconds = self._network.run(lambda x: timed(self._work(x, *self._build(x.rank))))

    @contextlib.contextmanager
    def alone(self, rank: int) -> Iterator[Iterator[str]]:
        """Gives an iterator that repeats one rank's work, and yields each phase as that ends."""
        received = iter(self._network.received[rank])
        ranks = _Ranks(rank, prod(self._mesh), lambda *_: next(received))
        with self._without_data():
            yield self._work(ranks, *self._build(rank))

    def received_bytes(self, rank: int) -> int:
        """Returns the bytes that a rank has received in all phases."""
        results = filter(None, self._network.received[rank])
        return sum(sum(map(len, x)) if isinstance(x, tuple) else len(x) for x in results)

    def _work(
        self, ranks: Ranks, model: nn.Module, optimizer: torch.optim.Optimizer
    ) -> Iterator[str]:
        with contextlib.closing(registry_of(ranks, model, optimizer)) as registry:
            for fragment in self._layout.fragments:
                registry._exchange.plan(Call(ranks.rank, _nothing), fragment.index, fragment.pieces)
            yield "start"
            main: list[TrainingState] = []
            merged = [x.name for x in self._layout.tensors]
            ranks.on_root(lambda: main.append(registry.capture(merged, _MAIN, "", {})))
            registry._pool.submit(_nothing).result()  # The rank's file comes first in that queue.
            if main:
                self._keep(_MAIN, main[0])
            yield "checkpoint"
            if not self._recovers:
                return
            ranks.on_root(lambda: registry.restore(main[0], _MAIN, "optimizer"))
            main.clear()
            yield "restore"
            ranks.on_root(lambda: registry.outgoing(pb.Donate()).discard())
            yield "donation"

    def _keep(self, path: Path, state: TrainingState) -> None:
        """Stands in for a file, which outlives the release of its rank's copy."""
        inner = noted(state.inner, notes_of(state.inner))
        self._files.setdefault(path, replace(state, model=dict(state.model), inner=inner))

    def _build(self, rank: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        """Returns a rank's model and its optimizer after one step, in memory that has no pages."""
        ranks = torch.arange(prod(self._mesh)).view(self._mesh)
        mesh = DeviceMesh("cpu", ranks, _init_backend=False, _rank=rank)
        num_shards = self._mesh[1]
        num_bytes = sum(4 * -(-x[0] // num_shards) * prod(x[1:]) for x in self._shapes.values())
        memory = mmap.mmap(-1, num_bytes, flags=mmap.MAP_PRIVATE | _MAP_NORESERVE)
        unused = np.frombuffer(memory, np.float32)
        model = nn.Module()
        specs: dict[tuple[int, ...], Any] = {}
        for name, shape in self._shapes.items():
            most = -(-shape[0] // num_shards)
            own = len(range(shape[0])[most * (rank % num_shards) :][:most]), *shape[1:]
            local = torch.from_numpy(unused[: prod(own)].reshape(own))
            unused = unused[prod(own) :]
            if shape not in specs:
                specs[shape] = DTensor.from_local(
                    local,
                    mesh,
                    [Replicate(), Shard(0)],
                    shape=torch.Size(shape),
                    stride=local.stride(),
                )._spec
            # nn.Parameter would take the mesh from a cache, in which those of all ranks are equal.
            parameter: Any = DTensor(local, specs[shape], requires_grad=True)
            parameter._is_param = True
            model.register_parameter(name, parameter)
        optimizer = torch.optim.AdamW(model.parameters())
        for x in model.parameters():
            optimizer.state[x] = {"step": torch.ones(()), "exp_avg": x, "exp_avg_sq": x}
        return model, optimizer

    @contextlib.contextmanager
    def _without_data(self) -> Iterator[None]:
        """Replaces all that reads or writes values, which gets shorter with more ranks."""
        replaced = {
            "model.inner_state.private_copy": local_tensor,
            "checkpoint.rank_files.load_training_state": self._files.get,
            "checkpoint.registry.write_values": _nothing,
            "island.registry.digests_of": lambda x: [""] * len(x),
            "island.registry.remove_leftovers": _nothing,
            "island.registry.write_checkpoint": self._keep,
            "island.state_kinds.digests_of": lambda x: [""] * len(x),
            "model.inner_state.check_finite": _nothing,
            "model.inner_state.plain_copy": local_tensor,
            "model.inner_state.write_values": _nothing,
        }
        with contextlib.ExitStack() as patches:
            for name, function in replaced.items():
                patches.enter_context(mock.patch(f"learner_client.{name}", function))
            yield


def registry_of(
    ranks: Ranks,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    **options: Any,  # noqa: ANN401
) -> IslandRegistry:
    """Returns a rank's registry, with no background channel. ``options`` describe the model."""
    calls: Any = SimpleNamespace(rank=ranks.rank, world_size=ranks.world_size, run=_nothing)
    calls.jobs = Commands(ranks.held, num_local=1)
    calls.transfers = Commands(ranks.held)
    calls.in_order = contextlib.nullcontext
    calls.machines = [rank // _RANKS_PER_MACHINE for rank in range(ranks.world_size)]
    parameters = IslandParameters(ranks, calls, model, optimizers=[optimizer], **options)
    ReplicaCheck(parameters, (), log_warning)  # By default, an island pays for it too.
    own = model, OptimizerState(model, optimizer), None, DataPosition(), None
    return IslandRegistry(ranks, calls, parameters, *own)


def timed(phases: Iterator[str]) -> dict[str, float]:
    """Returns this thread's CPU seconds by phase."""
    seconds = {}
    began = time.thread_time()
    for phase in phases:
        seconds[phase] = time.thread_time() - began
        began = time.thread_time()
    return seconds


def _nothing(*_: object, **__: object) -> None:
    pass


class _Ranks(Ranks):
    """Sends every frame through one function, which takes the kind of transfer."""

    def __init__(self, rank: int, world_size: int, carry: Callable[[str, bytes], Any]) -> None:
        self.rank = rank
        self.world_size = world_size
        self.held = HandleTable()
        self.orders = Commands(self.held)
        self._carry = carry
        self._lock = threading.Lock()
        self._star: Any = SimpleNamespace(
            send=lambda value: carry("send", bytes(frame_of(value))),
            receive=lambda _: value_of(carry("receive", b"")),
        )

    def for_another_thread(self) -> Any:  # noqa: ANN401 - that thread waits for no other rank
        return SimpleNamespace(on_each=lambda work: work(), share=lambda value: [value])

    def _all_gather(self, frame: bytearray) -> list[bytearray]:
        return list(map(bytearray, self._carry("gather", bytes(frame))))

    def _all_reduce(self, data: bytearray) -> None:
        data[:] = self._carry("reduce", bytes(data))


class Network:
    """Connects the threads, and keeps each rank's results in ``received``."""

    def __init__(self, size: int) -> None:
        self.received: list[list[Any]] = [[] for _ in range(size)]
        self._commands = [queue.SimpleQueue[bytes]() for _ in range(size)]
        self._sent = [("", b"")] * size
        self._combined: object = None
        # One rank runs at a time, because competing for the GIL would add to its CPU time.
        self._turn = threading.Lock()
        self._barrier = threading.Barrier(size, self._combine, _TIMEOUT_S)

    def run(self, work: Callable[[Ranks], Any]) -> list[Any]:
        """Returns the result of ``work`` on each rank."""
        size = len(self.received)

        def on_rank(rank: int) -> object:
            try:
                with self._turn:
                    return work(_Ranks(rank, size, partial(self._carry, rank)))
            except BaseException:  # The other threads must not wait for this one.
                self._barrier.abort()
                self._carry(0, "send", b"")
                raise

        with ThreadPoolExecutor(size) as pool:
            return list(pool.map(on_rank, range(size)))

    def _carry(self, rank: int, kind: str, data: bytes) -> object:
        result: object = None
        if kind == "send":
            for each in self._commands[1:]:
                each.put(data)
        elif kind == "receive":
            result = self._wait(partial(self._commands[rank].get, timeout=_TIMEOUT_S))
        else:
            self._sent[rank] = kind, data
            self._wait(self._barrier.wait)
            result = self._combined
        self.received[rank].append(result)
        return result

    def _wait(self, wait: Callable[[], object]) -> object:
        self._turn.release()
        try:
            return wait()
        finally:
            self._turn.acquire()

    def _combine(self) -> None:
        kinds, frames = zip(*self._sent, strict=True)
        self._combined = frames
        if kinds[0] == "reduce":
            self._combined = np.bitwise_or.reduce([np.frombuffer(x, np.uint8) for x in frames]).data

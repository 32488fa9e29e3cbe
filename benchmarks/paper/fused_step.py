"""The shipped trainer's inner step in C, for dense models and sequences of 16 tokens.

At these sizes, most of a step in torch is dispatch. Model, initial weights, batches and schedule
are the shipped trainer's own, and a test holds the steps against it. With the precision bf16, the
products of the linear layers and of Muon have bf16 factors, and all other arithmetic stays fp32.
"""

import copy
import ctypes
import functools
import math
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from benchmarks.paper.small_model import Array
from decoupled_diloco.layout import Fragment
from decoupled_diloco.v1.trace_pb2 import TraceEntry
from learner_client.core.schedule import ScheduleClock
from learner_client.model.parameters import ModuleParameters
from learner_client.train.model_config import ModelConfig
from learner_client.train.optimizer import learning_rate_at
from learner_client.train.setup import Setup

COMPILER: Final = "cc"
_TARGET_FLAGS = ("-march=native", "-mtune=generic")
_LENGTH: Final = 16


@functools.cache
def _compiled(config: ModelConfig, precision: str) -> ctypes.CDLL:
    assert (config.sequence_length, config.num_experts, config.images) == (_LENGTH, 0, None)
    sizes = {
        "WIDTH": config.hidden_size,
        "INNER": config.intermediate_size,
        "LAYERS": config.num_layers,
        "HEADS": config.num_heads,
        "VOCAB": config.vocab_size,
        "EPSILON": config.norm_epsilon,
        "TIED": int(config.tie_embeddings),
        "BF16": int(precision == "bf16"),
    }
    flags = ["-O3", *_TARGET_FLAGS, "-fno-math-errno", "-shared", "-fPIC"]
    flags += ["-Wno-psabi"]  # Only inlined functions take vectors wider than a register.
    flags += [f"-D{name}={value}" for name, value in sizes.items()]
    with tempfile.TemporaryDirectory() as folder:
        source = Path(__file__).with_suffix(".c")
        path = f"{folder}/step.so"
        subprocess.run([COMPILER, *flags, source, "-o", path, "-lm"], check=True)
        library = ctypes.CDLL(path)
    library.gradient.argtypes = [ctypes.c_void_p] * 5 + [ctypes.c_int]
    library.gradient.restype = ctypes.c_float
    library.adamw.argtypes = [ctypes.c_void_p] * 5 + [ctypes.c_int] * 3 + [ctypes.c_float] * 4
    library.muon.argtypes = [ctypes.c_void_p] * 3 + [ctypes.c_int] * 3 + [ctypes.c_float] * 4
    return library


class FusedTrainee:
    """A `Trainee` for synthetic tapes, and its `Parameters` and `InnerState`."""

    def __init__(self, setup: Setup) -> None:
        assert isinstance(setup.config, ModelConfig)
        self._setup = setup
        self._library = _compiled(setup.config, setup.trainer.precision)
        model = setup.build_model()
        run = setup.run
        self.tensors = ModuleParameters(model).tensors
        self._clock = ScheduleClock(run.num_fragments / run.sync_interval, float(run.num_fragments))
        self._shard = 0
        self._batches = setup.batches(0, 0)
        self._share = 1.0
        self._owed = 0.0
        self._count = 0
        text = np.asarray(setup.corpus.train)
        self._windows = np.lib.stride_tricks.sliding_window_view(text, _LENGTH + 1)[::_LENGTH]
        tables = [model.get_buffer(f"model.{x}").chunk(2, 1)[0].T for x in ("cosine", "sine")]
        self._rotary = torch.stack(tables).contiguous()
        # Rows: parameters, gradient, both moments and weight decay. Torch aligns the memory.
        self._state = torch.zeros(5, sum(x.num_elements for x in self.tensors)).numpy()
        self._state[0] = torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
        self._pointers = [row.ctypes.data for row in self._state]
        self._assign_optimizers()

    def __deepcopy__(self, memo: dict[int, object]) -> FusedTrainee:
        twin = copy.copy(self)
        twin._clock, twin._batches = copy.copy(self._clock), copy.copy(self._batches)
        twin._state = torch.tensor(self._state).numpy()
        twin._pointers = [row.ctypes.data for row in twin._state]
        twin._assign_optimizers()
        return twin

    def _assign_optimizers(self) -> None:
        self._views: dict[str, Array] = {}
        self._adamw_ranges: list[list[int]] = []
        self._muon_matrices: list[tuple[int, ...]] = []
        """The start and the shape of each."""
        settings = self._setup.trainer
        stop = 0
        for spec in self.tensors:
            start = stop
            stop = stop + spec.num_elements
            self._views[spec.name] = self._state[0, start:stop].reshape(spec.shape)
            self._state[4, start:stop] = settings.weight_decay * (len(spec.shape) > 1)
            if settings.inner_optimizer == "muon" and spec.name.endswith("_proj.weight"):
                self._muon_matrices.append((start, *spec.shape))
            elif self._adamw_ranges and self._adamw_ranges[-1][1] == start:
                self._adamw_ranges[-1][1] = stop
            else:
                self._adamw_ranges.append([start, stop])

    @property
    def parameters(self) -> FusedTrainee:
        """See `Trainee`."""
        return self

    @property
    def inner_state(self) -> FusedTrainee:
        """See `Trainee`."""
        return self

    @property
    def weights(self) -> Tensor:
        """A view of all parameters, fp32 [n]."""
        return torch.from_numpy(self._state[0])

    def follow(self, entry: TraceEntry) -> None:
        """See `Trainee`."""
        if entry.HasField("shard"):
            self._seek(entry.shard.shard, entry.shard.position)
        elif entry.HasField("batch_share"):
            self._share = entry.batch_share

    def _seek(self, shard: int, position: int) -> None:
        self._shard = shard
        self._batches = self._setup.batches(shard, position)

    def step(self, global_step: int) -> int:
        """See `Trainee`. A partial batch is rounded as in `ShippedTrainee`."""
        full = self.next_batch()
        wanted = self._share * len(full) + self._owed
        tokens = full[: max(round(wanted), 1)]
        self._owed = max(wanted - len(tokens), -0.5)
        self.backward(tokens[:, :-1], tokens[:, 1:])
        self.descend(global_step)
        return len(tokens) * _LENGTH

    def next_batch(self) -> Array:
        """Returns the next windows of its shard, int64 [batch, 17]."""
        batches = self._batches
        tokens = self._windows[batches.windows_at(batches.position)].astype(np.int64, order="C")
        batches.position += 1
        return tokens

    def backward(self, inputs: Array, labels: Array) -> tuple[float, Array]:
        """Returns the loss on two arrays [batch, 16], and the gradient that `descend` will use."""
        arrays = [np.ascontiguousarray(x, dtype=np.int64) for x in (inputs, labels)]
        batch = self._rotary.data_ptr(), *(x.ctypes.data for x in arrays), len(inputs)
        return self._library.gradient(*self._pointers[:2], *batch), self._state[1]

    def descend(self, global_step: int) -> None:
        """Takes the optimizer's step."""
        settings = self._setup.trainer
        gradient = self._state[1]
        norm = math.sqrt(gradient @ gradient) + 1e-6
        clip = min((settings.gradient_clip or math.inf) / norm, 1.0)
        rate = learning_rate_at(self._clock.read(global_step), settings)
        self._count += 1
        numbers = self._count, clip, rate, settings.beta1, settings.beta2
        for bounds in self._adamw_ranges:
            self._library.adamw(*self._pointers, *bounds, *numbers)
        muon_numbers = clip, rate, settings.muon_momentum, settings.weight_decay
        for matrix in self._muon_matrices:
            self._library.muon(*self._pointers[:3], *matrix, *muon_numbers)

    def _parts(self, fragment: Fragment) -> list[Array]:
        return [
            self._views[x.tensor][(slice(None),) * x.dim + (slice(x.start, x.stop),)]
            for x in fragment.pieces
        ]

    def read_fragment(self, fragment: Fragment, out: Tensor) -> None:
        """See `Parameters`."""
        np.concatenate([x.ravel() for x in self._parts(fragment)], out=out.numpy())

    def write_fragment(self, fragment: Fragment, vector: Tensor) -> None:
        """See `Parameters`."""
        rest = vector.numpy()
        for part in self._parts(fragment):
            part[:], rest = rest[: part.size].reshape(part.shape), rest[part.size :]

    def local_view_of(self, fragment: Fragment, vector: Tensor) -> Tensor:
        """See `Parameters`."""
        return vector

    def capture(self) -> dict[str, Tensor]:
        """See `InnerState`."""
        return {"moments": torch.tensor(self._state[2:4]), "count": torch.tensor(self._count)}

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """See `InnerState`."""
        self._state[2:4], self._count = state["moments"].numpy(), int(state["count"])

    def state_dict(self) -> dict[str, Any]:
        """Returns all that decides its further steps. The weights are not copied."""
        return {
            "weights": self.weights,
            "inner": self.capture(),
            "clock": self._clock.state_dict(),
            "place": (self._shard, self._batches.position),
            "share": self._share,
            "owed": self._owed,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continues from the result of `state_dict`."""
        self.weights.copy_(state["weights"])
        self.restore(state["inner"])
        self._clock.load_state_dict(state["clock"])
        self._seek(*state["place"])
        self._share = state["share"]
        self._owed = state["owed"]

"""Copies a checkpoint off the accelerators during the next forward and backward pass.

That is safe only for a tensor that stays unchanged until the next optimizer step. Scripts may
clamp, swap or offload weights between steps, so each tensor is checked:

1. A tensor's first checkpoint copies it at once, and *watches* it: its checksums are taken then,
   and again before the next optimizer step.
2. If they were equal, a thread copies it for later checkpoints. The next optimizer step, and the
   next call of the learner, wait for that thread.
3. The thread compares what it has read with checksums from the step boundary. If they differ, that
   checkpoint is *torn* and is not written. All later ones are copied at once.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from typing import Final

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.threads import thread_pool
from learner_client.checkpoint.checksums import PORTION_WORDS, Checksums, portions_of
from learner_client.checkpoint.outline import Tensors
from learner_client.core.progress import note_progress
from learner_client.model import devices
from learner_client.model.buffer_pool import host_tensor_like
from learner_client.model.events import StreamEvent
from learner_client.model.optimizers import hookable_layers, layers_of
from learner_client.model.safetensors_io import NotedTensors, noted, notes_of
from learner_client.model.subclasses import is_encoded, private_copy
from learner_client.model.tensors import local_tensor

_LOG: Final = logging.getLogger("learner_client")
_TORN: Final = "is_torn"

_Address = tuple[torch.device, int, int]
"""Identifies memory by its device, start and bytes. A reference would keep it from being freed."""


class StateCopier:
    """Makes the host copies of one process. Its methods are for the training thread.

    Args:
        optimizers: all optimizers that change the state.
        trained: returns the weights and the optimizers' state. Only these may be copied late.

    Attributes:
        waited_s: seconds that training has waited for the last background copy to finish.
    """

    def __init__(
        self, optimizers: Sequence[Optimizer], trained: Callable[[], Iterable[Tensor]]
    ) -> None:
        self._optimizers = optimizers
        self._trained = trained
        self._hooks: list[RemovableHandle] = []
        self._streams: dict[torch.device, torch.Stream] = {}
        self._is_steady: dict[_Address, bool] = {}
        self._watch: _Watch | None = None
        self._copying: Future[None] | None = None
        self._may_overlap = bool(optimizers)
        self.waited_s = 0.0

    def copy(
        self, *parts: Tensors, may_overlap: bool
    ) -> tuple[list[NotedTensors], Future[None] | None]:
        """Returns copies as ``copied`` does, and a future if their values have yet to arrive."""
        self.settle()
        self.waited_s = 0.0
        is_on = may_overlap and self._may_overlap
        steady = self._find_steady(x for part in parts for x in part.values()) if is_on else set()
        copies = [noted({}, notes_of(part)) for part in parts]
        late: dict[torch.device, list[tuple[Tensor, Tensor]]] = {}
        for part, copy in zip(parts, copies, strict=True):
            for name, tensor in part.items():
                note_progress()
                if steady and _address_of(local := local_tensor(tensor)) in steady:
                    copy[name] = host_tensor_like(local)
                    late.setdefault(local.device, []).append((local, copy[name]))
                else:
                    copy[name] = private_copy(tensor)
        if late:
            # The allocator keeps a pool for each stream, so all checkpoints use the same one.
            self._streams |= {x: torch.Stream(x) for x in late.keys() - self._streams.keys()}
            transfers = [_Transfer(self._streams[device], x) for device, x in late.items()]
            pool = thread_pool(1, "checkpoint-copy")
            self._copying = pool.submit(_run_all, transfers)
            pool.shutdown(wait=False)
        return copies, self._copying

    def settle(self) -> None:
        """Waits until the live state may change again."""
        if self._watch is not None and not self._watch.has_ended:
            self._watch = None  # No optimizer has stepped, so the watch proves nothing.
        if self._copying is not None:
            began = time.monotonic()
            if (error := self._copying.exception()) is not None:
                _LOG.warning("checkpoints no longer overlap training: %s", error)
                self._may_overlap = False
            self._copying = None
            self.waited_s = time.monotonic() - began

    def close(self) -> None:
        """Settles, and removes the hooks. Idempotent."""
        self.settle()
        while self._hooks:
            self._hooks.pop().remove()

    def _find_steady(self, tensors: Iterable[Tensor]) -> set[_Address]:
        """Returns the tensors known to stay unchanged until a step, and watches the new ones."""
        found = _by_address(tensors)
        known = self._is_steady | ({} if self._watch is None else self._watch.result())
        self._is_steady = {address: known[address] for address in found.keys() & known.keys()}
        new = {address: x for address, x in found.items() if address not in known}
        self._watch = None
        if new:
            with contextlib.suppress(torch.OutOfMemoryError):  # A plain copy needs no memory there.
                self._watch = _Watch(new)
        if new and not self._hooks:
            layers = (x for each in self._optimizers for x in layers_of(each))
            hookable = dict.fromkeys(x for layer in layers for x in hookable_layers(layer))
            self._hooks = [x.register_step_pre_hook(self._before_step) for x in hookable]
        return {address for address, is_steady in self._is_steady.items() if is_steady}

    def _before_step(self, *_: object) -> None:
        # A compiled or captured step runs without its hooks, so its tensors never prove steady.
        if torch.compiler.is_compiling() or devices.is_capturing():
            return
        if self._watch is not None and not self._watch.has_ended:
            with contextlib.suppress(torch.OutOfMemoryError, DilocoError):
                self._watch.end(_by_address(self._trained()))
        self.settle()


def is_torn(error: Exception) -> bool:
    """Whether a checkpoint failed only because the script changed the state during its copy."""
    return isinstance(error, DilocoError) and _TORN in error.details


class _Watch:
    """Compares tensors' checksums at two times, without waiting for their devices."""

    def __init__(self, tensors: dict[_Address, Tensor]) -> None:
        self._readings = [self._read(tensors)]

    @property
    def has_ended(self) -> bool:
        return len(self._readings) > 1

    def end(self, tensors: dict[_Address, Tensor]) -> None:
        watched, _ = self._readings[0]
        self._readings.append(self._read({x: tensors[x] for x in watched if x in tensors}))

    def result(self) -> dict[_Address, bool]:
        """Returns whether each tensor has kept its memory and its values."""
        before, after = (dict(zip(x, sums.result(), strict=True)) for x, sums in self._readings)
        return {address: sums == after.get(address) for address, sums in before.items()}

    @staticmethod
    def _read(tensors: dict[_Address, Tensor]) -> tuple[list[_Address], Checksums]:
        return list(tensors), Checksums(map(portions_of, tensors.values()))


class _Transfer:
    """Copies from one device through one pinned buffer. The training thread creates it."""

    def __init__(self, stream: torch.Stream, pairs: list[tuple[Tensor, Tensor]]) -> None:
        self._stream = stream
        self._pairs = pairs
        self._expected = Checksums(portions_of(source) for source, _ in pairs)
        self._boundary = StreamEvent(torch.accelerator.current_stream(stream.device))

    def run(self) -> None:
        """Fills the targets. Raises the error that `is_torn` recognizes."""
        num_words = min(PORTION_WORDS, max(-(-x.nbytes // 4) for x, _ in self._pairs))
        with devices.using(self._stream):
            self._boundary.sleep()
            pinned = devices.pinned_vector(num_words, torch.int32, self._stream.device)
            read = Checksums(self._move(*pair, pinned) for pair in self._pairs)
            if read.result() != self._expected.result():
                raise _torn()

    @staticmethod
    def _move(source: Tensor, target: Tensor, pinned: Tensor) -> Iterator[Tensor]:
        """Yields each portion as it was copied, in memory that the script cannot change."""
        portions = portions_of(source)
        for destination in portions_of(target):
            if not source.untyped_storage().nbytes():  # The script has offloaded it.
                raise _torn()
            portion = next(portions).clone()
            destination.numpy()[:] = (
                pinned.view(portion.dtype)[: len(portion)].copy_(portion).numpy()
            )
            yield portion


def _run_all(transfers: Sequence[_Transfer]) -> None:
    for transfer in transfers:
        transfer.run()


def _torn() -> DilocoError:
    return DilocoError(
        Reason.CHECKPOINT_FAILED,
        "the script changed its weights or its optimizer's state while a checkpoint copied them, "
        "so that one is repeated",
        **{_TORN: True},
    )


def _by_address(tensors: Iterable[Tensor]) -> dict[_Address, Tensor]:
    local = (local_tensor(x) for x in tensors if not x.is_cpu)
    return {address: x for x in local if (address := _address_of(x)) is not None}


def _address_of(local: Tensor) -> _Address | None:
    """Returns None for a tensor that cannot be copied late."""
    is_plain = local.layout == torch.strided and not is_encoded(local)
    if not (is_plain and devices.has_streams(local.device) and local.is_contiguous()):
        return None
    has_values = local.numel() and local.untyped_storage().nbytes()
    return (local.device, local.data_ptr(), local.nbytes) if has_values else None

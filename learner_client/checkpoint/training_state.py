"""The complete state of a training process, from which it can resume exactly.

The training thread copies the state between steps. The copy shares no memory with the live model,
so another thread may write it. Files are safetensors with a digest, never pickles.
"""

import hashlib
import json
import os
import random
import re
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

import numpy as np
import torch
from safetensors import SafetensorError, safe_open
from torch import nn

from decoupled_diloco.errors import DilocoError, Reason, UsageError, invalid
from decoupled_diloco.files import storage_errors, write_atomically
from decoupled_diloco.storage import locations, objects
from decoupled_diloco.values.urls import Url, path_or_url
from learner_client.checkpoint.compat import upgrade_tensors
from learner_client.checkpoint.outline import Tensors, json_from
from learner_client.checkpoint.saved_state import check_saved_state
from learner_client.core.origin import Origin
from learner_client.core.progress import note_progress
from learner_client.model import safetensors_io
from learner_client.model.devices import DeviceOrder
from learner_client.model.inner_state import InnerState, copied
from learner_client.model.parameters import plain_name
from learner_client.model.safetensors_io import metadata_for, noted, notes_in, notes_of
from learner_client.model.tensors import bytes_of, write_values

OBJECT_MARK: Final = "@"
"""Begins the name of every tensor of an object in ``stateful``."""
COPY_MARK: Final = "#"
"""Follows a parameter's name in the name of a copy of its weights."""
INDEX: Final = "index"
"""The key in ``extra`` of an island's index of its files."""


_DIGEST: Final = "sha256"
_NOTES_DIGEST: Final = "notes_sha256"
"""The digest of the notes, which the main one does not cover."""
_HEADER_BYTES: Final = 1024
"""The label is within this many bytes of a file's start. Notes may follow it."""
_LABEL: Final = re.compile(r'"(origin|global_step)":("(?:[^"\\]|\\.)*")')
_PARTS: Final = ("model", "inner", "learner", "rng", "data", "extra")
_SLICE_BYTES: Final = 4 << 20

_MT19937_WORDS: Final = 624

_UNSYNCED_BYTES = 256 << 20


class SavedLearner(Protocol):
    """The ``Learner`` methods that ``TrainingState`` uses."""

    def state_dict(self) -> dict[str, torch.Tensor]:
        """See ``Learner.state_dict``."""

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        """See ``Learner.load_state_dict``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingState:
    """A CPU copy of everything that training depends on.

    Attributes:
        model: parameters and persistent buffers by name. Tied tensors appear once.
        inner: the result of ``InnerState.capture``.
        learner: the result of ``Learner.state_dict``.
        rng: random generator states of PyTorch (CPU, and accelerators if in use), Python and NumPy.
        data: the position in the training data, as named integers.
        extra: the states of the ``stateful`` objects, and an island's index of its files.
        other_ranks: completes when an island's other ranks have written their files.
    """

    model: Tensors
    inner: Tensors
    learner: Tensors
    rng: Tensors
    data: dict[str, int]
    extra: Tensors = field(default_factory=dict)
    other_ranks: Future[None] | None = None

    @classmethod
    def capture(
        cls,
        model: nn.Module,
        inner_state: InnerState,
        learner: SavedLearner,
        data: Mapping[str, int],
    ) -> TrainingState:
        """Copies the state. Call it on the training thread, between steps.

        Args:
            model: the model.
            inner_state: its optimizer's state.
            learner: a learner that has joined.
            data: the position in the training data.
        """
        return cls(
            model=copied(tensors_of(model)),
            inner=inner_state.capture(),
            learner=learner.state_dict(),
            rng=capture_rng(DeviceOrder(model.parameters())),
            data=dict(data),
        )

    def restore(self, model: nn.Module, inner_state: InnerState, learner: SavedLearner) -> None:
        """Restores the whole state or nothing. Call it before entering the learner.

        The caller must restore the position in ``data`` itself.

        Raises:
            UsageError: ``LAYOUT_MISMATCH`` or ``CONFIG_INVALID`` if the state belongs to another
                model, optimizer or program. Nothing is changed in that case.
        """
        targets = tensors_of(model)
        _check_model(self.model, targets)
        check_rng(self.rng)
        check_saved_state(self.learner)
        inner_state.restore(self.inner)
        learner.load_state_dict(self.learner)
        for name in targets.keys() & self.model:
            write_values(targets[name], self.model[name])
        restore_rng(self.rng, DeviceOrder(model.parameters()))

    def to_dict(self) -> Tensors:
        """Returns one flat dict of tensors, suitable for safetensors."""
        parts = self._by_part().items()
        return {f"{part}.{name}": x for part, tensors in parts for name, x in tensors.items()}

    def _by_part(self) -> dict[str, Tensors]:
        data = {k: torch.tensor(x, dtype=torch.int64, device="cpu") for k, x in self.data.items()}
        return {part: getattr(self, part) for part in _PARTS} | {"data": data}


def training_state_from(state: Mapping[str, torch.Tensor]) -> TrainingState:
    """Decodes and validates the result of ``TrainingState.to_dict``.

    Raises:
        UsageError: ``CONFIG_INVALID`` if it is not such a state, or has a later format.
    """
    parts: dict[str, Tensors] = {part: {} for part in _PARTS}
    for full, value in upgrade_tensors(dict(state)).items():
        part, _, name = full.partition(".")
        if part not in parts or not name:
            raise _invalid(f"{full!r} is not a known key")
        parts[part][name] = value
    for name, value in parts["data"].items():
        if value.dtype != torch.int64 or value.dim() != 0:
            raise _invalid(f"data.{name} is not an integer")
    data = {name: int(value.item()) for name, value in parts.pop("data").items()}
    return TrainingState(**parts, data=data, other_ranks=None)


def save_training_state(path: Path | Url | str, state: TrainingState) -> None:
    """Writes a state atomically, so a reader sees either the old file or the whole new one.

    Args:
        path: the file to write, whose folder must exist, or a URL of object storage.
        state: the state to save.

    Raises:
        DilocoError: ``DISK_FULL`` or ``STORAGE_FAILED``; ``path`` is then untouched. For a URL,
            the errors of `decoupled_diloco.storage.objects`.
    """
    slices = _slices_of(state)
    target = path_or_url(path)
    if isinstance(target, Url):
        objects.write(target, slices)
    else:
        write_atomically(target, lambda temporary: write_slices(temporary, slices))


def _slices_of(state: TrainingState) -> Iterator[memoryview]:
    # The tensors are looked up late, so that a write keeps no released copy alive.
    parts = state._by_part().items()
    entries = [x for part, tensors in parts for x in safetensors_io.make_lazy(tensors, f"{part}.")]
    metadata = {_DIGEST: _digest(entries)}
    if "origin" in state.learner:
        metadata["origin"] = json.dumps(json_from(state.learner["origin"]))
        metadata["global_step"] = str(int(state.learner["versions"][:, 1].max()))
    if notes := metadata_for(notes_of(state.inner)):
        metadata |= {_NOTES_DIGEST: _digest_notes(notes)} | notes
    for view in safetensors_io.iter_slices(entries, metadata, _SLICE_BYTES):
        yield view
        note_progress()
    if state.other_ranks is not None:
        state.other_ranks.result()  # Their error keeps this file from being committed.


class Label(NamedTuple):
    """The run in which a checkpoint was saved, and the global step."""

    origin: Origin
    global_step: int


def read_label(path: Path | Url) -> Label:
    """Reads only a checkpoint's first bytes. The label is empty if the file has none or is missing.

    Raises:
        DilocoError: an error of the storage.
    """
    start = locations.read_start(path, _HEADER_BYTES) if locations.exists(path) else b""
    try:
        found = dict(_LABEL.findall(start.decode(errors="replace")))
        origin, global_step = (json.loads(json.loads(found[x])) for x in ("origin", "global_step"))
        return Label(Origin(**origin), int(global_step))
    except ValueError, KeyError, TypeError:
        return Label(Origin(), 0)


def load_training_state(path: Path | Url | str) -> TrainingState:
    """Reads a state that ``save_training_state`` wrote. A URL is downloaded into ``TMPDIR``.

    Raises:
        UsageError: ``CONFIG_INVALID`` if the file holds something else.
        DilocoError: ``CORRUPT`` if it is damaged, ``STORAGE_FAILED`` if it cannot be read.
    """
    source = path_or_url(path)
    if isinstance(source, Path):
        return _load(source, source)
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder, "checkpoint")
        with storage_errors(copy, "writing"):
            objects.download(source, copy, note_progress)
        return _load(copy, source)


def _load(path: Path, source: Path | Url) -> TrainingState:
    with storage_errors(path, "reading"):
        path.stat()
        try:
            with safe_open(path, framework="pt") as file:
                metadata = file.metadata() or {}
                notes = notes_in(metadata)
                tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
        except (SafetensorError, ValueError, RuntimeError) as error:
            raise _corrupt(source, str(error)) from None
    if metadata.get(_DIGEST) != _digest(safetensors_io.make_lazy(tensors)):
        raise _corrupt(source, "its digest does not match")
    if metadata.get(_NOTES_DIGEST) not in (None, _digest_notes(metadata)):
        raise _corrupt(source, "the digest of its notes does not match")
    state = training_state_from(tensors)
    return replace(state, inner=noted(state.inner, notes))


def tensors_of(model: nn.Module) -> Tensors:
    """Returns the live parameters and persistent buffers. Tied ones use their first name."""
    firsts: dict[int, tuple[str, torch.Tensor]] = {}
    for name, tensor in model.state_dict(keep_vars=True).items():
        if isinstance(tensor, torch.Tensor):
            firsts.setdefault(id(tensor), (plain_name(name), tensor))
    return dict(firsts.values())


def _check_model(state: Tensors, targets: Tensors) -> None:
    """Raises ``LAYOUT_MISMATCH`` unless a state has the model's tensors, or all but frozen ones."""
    names = {x for x in state if not x.startswith(OBJECT_MARK) and COPY_MARK not in x}
    frozen = {k for k, x in targets.items() if isinstance(x, nn.Parameter) and not x.requires_grad}
    if differing := sorted((names ^ targets.keys()) - frozen):
        raise model_mismatch(f"it differs from the model in {', '.join(differing[:3])}")
    for name, tensor in targets.items():
        given = state.get(name, tensor)
        if given.shape != tensor.shape or given.dtype != tensor.dtype:
            raise model_mismatch(
                f"{name} is {given.dtype} {tuple(given.shape)}, in the model {tensor.dtype} "
                f"{tuple(tensor.shape)}"
            )


# -- files -----------------------------------------------------------------------------------


def _digest(entries: list[safetensors_io.LazyTensor]) -> str:
    digest = hashlib.sha256()
    for entry in sorted(entries, key=lambda x: x.name):
        digest.update(f"{entry.name} {entry.dtype} {entry.shape}\n".encode())
        digest.update(bytes_of(entry.load().reshape(-1)))
        note_progress()
    return digest.hexdigest()


def _digest_notes(metadata: Mapping[str, str]) -> str:
    return hashlib.sha256(metadata.get("notes", "").encode()).hexdigest()


def _corrupt(path: Path | Url, why: str) -> DilocoError:
    return DilocoError(
        Reason.CORRUPT, f"the training state {path} is damaged: {why}; start without it", path=path
    )


def _invalid(why: str) -> UsageError:
    return invalid(f"this is not a training state: {why}")


def model_mismatch(why: str) -> UsageError:
    """Returns the error for a state that does not fit the model."""
    return UsageError(
        Reason.LAYOUT_MISMATCH,
        f"the training state belongs to another model: {why}; start without it or use that model",
    )


# Saves and restores the global random generators of Python, NumPy, PyTorch and its devices.


def capture_rng(order: DeviceOrder) -> Tensors:
    """Returns the states of this process's global random generators."""
    _, words, gauss = random.getstate()
    kind, keys, position, has_gauss, cached = np.random.get_state(legacy=True)
    assert kind == "MT19937", kind
    on_cpu = partial(torch.tensor, device="cpu")
    state = {
        "torch": torch.get_rng_state(),
        "python": on_cpu(words),
        "python_gauss": on_cpu([] if gauss is None else [gauss], dtype=torch.float64),
        "numpy": on_cpu([*np.asarray(keys).tolist(), position, has_gauss]),
        "numpy_gauss": on_cpu([cached], dtype=torch.float64),
    }
    if order.is_in_use:
        state |= {k: torch.get_device_module(x).get_rng_state(x) for k, x in _by_key(order).items()}
    return state


def check_rng(rng: Tensors) -> None:
    """Raises ``CONFIG_INVALID`` unless generators of each kind accept these states."""
    try:
        _load_rng(rng, random.Random(), np.random.RandomState(), torch.Generator())
    except (KeyError, ValueError, TypeError, IndexError, OverflowError, RuntimeError) as error:
        raise _invalid(f"the state of a random generator is invalid ({error!r})") from None


def restore_rng(rng: Tensors, order: DeviceOrder) -> None:
    """Loads the result of `capture_rng`."""
    _load_rng(rng, random, np.random, torch.default_generator)
    for key, device in _by_key(order).items():
        if key in rng:
            torch.get_device_module(device).set_rng_state(rng[key], device)


def _load_rng(rng: Tensors, python: Any, numpy: Any, pytorch: torch.Generator) -> None:  # noqa: ANN401
    gauss = rng["python_gauss"].tolist()
    python.setstate((3, tuple(rng["python"].tolist()), gauss[0] if gauss else None))
    *keys, position, has_gauss = rng["numpy"].tolist()
    if not 0 <= position <= len(keys) == _MT19937_WORDS:  # NumPy would read beyond its state.
        raise ValueError("NumPy's state has the wrong size or position")
    numpy.set_state(("MT19937", keys, position, has_gauss, float(rng["numpy_gauss"])))
    pytorch.set_state(rng["torch"])


def _by_key(order: DeviceOrder) -> dict[str, torch.device]:
    """Returns each device under its key in a file, such as ``cuda`` and ``cuda.1``."""
    return {f"{x.type}.{i}" if i else x.type: x for i, x in enumerate(order.devices)}


def write_slices(path: Path, slices: Iterable[memoryview]) -> None:
    """Syncs as it writes, since one long sync at the end would look like a hanging disk."""
    with path.open("wb") as file:
        num_unsynced = 0
        for view in slices:
            num_unsynced += file.write(view)
            if num_unsynced >= _UNSYNCED_BYTES:
                os.fsync(file.fileno())
                num_unsynced = 0


def sha256_of(path: Path) -> str:
    """Returns the SHA-256 of a file's bytes, in hexadecimal."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()

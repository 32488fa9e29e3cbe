"""A model's parameters by fragment: the seam between the library and PyTorch (design section 2)."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator
from typing import Final, Protocol, runtime_checkable

import torch
from torch import nn

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.layout import Fragment, Piece, Role, TensorSpec
from learner_client.captures import Capture
from learner_client.side_stream import SideStream

_LOG = logging.getLogger(__name__)

_WRAPPERS: Final = frozenset({"_orig_mod", "_checkpoint_wrapped_module"})


def plain_name(name: str) -> str:
    """A tensor's name without what ``torch.compile`` and activation checkpointing put into it.

    Learners of one run may differ in both.
    """
    return ".".join(part for part in name.split(".") if part not in _WRAPPERS)


def without_ddp(model: nn.Module) -> nn.Module:
    """The model inside ``DistributedDataParallel``, compiled or not; any other one as it is."""
    inner = getattr(model, "_orig_mod", model)
    return inner.module if isinstance(inner, nn.parallel.DistributedDataParallel) else model


def local_tensor(tensor: torch.Tensor) -> torch.Tensor:
    """The same memory, outside autograd; of a DTensor, this rank's shard."""
    with torch.no_grad():
        # By its method, since the module of DTensor is slow to import.
        local: torch.Tensor = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    return local.detach()


class Parameters(Protocol):
    """Access to the trainable parameters of a model, as flat fp32 vectors per fragment."""

    @property
    def tensors(self) -> tuple[TensorSpec, ...]:
        """The trainable tensors, tied ones once."""

    def read_fragment(self, fragment: Fragment, out: torch.Tensor) -> None:
        """Copies a fragment into ``out`` (fp32, CPU, ``fragment.num_elements``)."""

    def write_fragment(self, fragment: Fragment, vector: torch.Tensor) -> None:
        """Overwrites a fragment with ``vector`` (fp32, CPU), cast into the model's dtypes."""

    def local_view_of(self, fragment: Fragment, vector: torch.Tensor) -> torch.Tensor:
        """The published copy ``vector`` as the model holds it after writing, in fp32.

        This is what an outer gradient is computed against; ``vector`` itself for fp32 models.
        """


@runtime_checkable
class CapturesAhead(Protocol):
    """What ``Parameters`` may offer beside: copies that arrive while the next step runs."""

    def capture(self, fragment: Fragment, capture: Capture) -> None:
        """Copies a fragment as it is now; ``capture.vector`` holds it after ``capture.wait``."""


class ModuleParameters:
    """The parameters of a plain ``nn.Module``, on CPU or CUDA, in any mix of floating dtypes.

    Buffers and frozen parameters are left out. Tied parameters count once, under the name that
    comes first in the model. Embeddings are the weights of ``nn.Embedding`` and ``nn.EmbeddingBag``
    with whatever is tied to them, unless ``embedding_names`` says otherwise.

    Args:
        model: the model; its parameters must stay the same objects while it is used here.
        embedding_names: names of the parameters whose role is embedding; replaces the default.

    Raises:
        UsageError: ``LAYOUT_IMPOSSIBLE`` where a parameter cannot be merged, ``CONFIG_INVALID``
            where an embedding name is not a trainable parameter.
    """

    def __init__(self, model: nn.Module, *, embedding_names: Collection[str] | None = None) -> None:
        names: dict[int, list[str]] = {}
        by_id: dict[int, nn.Parameter] = {}
        num_frozen = num_all = 0
        for name, parameter in model.named_parameters(remove_duplicate=False):
            if id(parameter) not in names:
                num_all += parameter.numel()
                num_frozen += 0 if parameter.requires_grad else parameter.numel()
                by_id[id(parameter)] = parameter
            names.setdefault(id(parameter), []).append(plain_name(name))
        trainable = {key: names[key] for key, p in by_id.items() if p.requires_grad}
        if 2 * num_frozen > num_all:
            _LOG.warning(
                "%d of %d parameters are frozen (requires_grad is False): they are neither "
                "merged nor sent; every learner must start with the same values of them",
                num_frozen,
                num_all,
            )
        embeddings = _embeddings(model, trainable, embedding_names)
        self._parameters: dict[str, nn.Parameter] = {}
        specs = []
        for key, (name, *aliases) in trainable.items():
            specs.append(_spec(name, aliases, by_id[key], is_embedding=key in embeddings))
            self._parameters[name] = by_id[key]
        self._tensors = tuple(specs)
        self.module = model
        devices = {parameter.device for parameter in self._parameters.values()}
        is_one_gpu = [device.type for device in devices] == ["cuda"]
        self._side = SideStream(devices.pop()) if is_one_gpu else None

    @property
    def tensors(self) -> tuple[TensorSpec, ...]:
        """See ``Parameters``."""
        return self._tensors

    @torch.no_grad()
    def read_fragment(self, fragment: Fragment, out: torch.Tensor) -> None:
        """See ``Parameters``."""
        assert out.shape == (fragment.num_elements,), (out.shape, fragment.num_elements)
        _copy_all((part, self._part_of(piece)) for piece, part in _parts(fragment, out))

    def capture(self, fragment: Fragment, capture: Capture) -> None:
        """`read_fragment` into a capture; from one GPU, without waiting for the transfer."""
        if self._side is None:
            self.read_fragment(fragment, capture.vector)
            return
        flat = torch.empty_like(capture.vector, device=self._side.device)
        self.read_fragment(fragment, flat)
        if not capture.buffer.is_pinned():
            # Once, since the pool gets this one back. It may lend it again while a transfer that
            # nobody reads is under way: the next comes after it on the same stream.
            with torch.cuda.device_of(flat):  # type: ignore[no-untyped-call]
                capture.buffer = capture.buffer.pin_memory()
            capture.vector = capture.buffer[: fragment.num_elements]
        capture.wait = self._side.to_host(flat, capture.vector)

    @torch.no_grad()
    def write_fragment(self, fragment: Fragment, vector: torch.Tensor) -> None:
        """See ``Parameters``."""
        assert vector.shape == (fragment.num_elements,), (vector.shape, fragment.num_elements)
        flat = vector if self._side is None else self._side.to_device(vector)
        _copy_all((self._part_of(piece), part) for piece, part in _parts(fragment, flat))

    def local_view_of(self, fragment: Fragment, vector: torch.Tensor) -> torch.Tensor:
        """See ``Parameters``."""
        dtypes = [self._parameters[piece.tensor].dtype for piece in fragment.pieces]
        if all(dtype in (torch.float32, torch.float64) for dtype in dtypes):
            return vector
        view = torch.empty_like(vector)
        parts = zip(_parts(fragment, vector), _parts(fragment, view), dtypes, strict=True)
        for (_, source), (_, target), dtype in parts:
            target.copy_(source.to(dtype))
        return view

    def _part_of(self, piece: Piece) -> torch.Tensor:
        tensor = self._parameters[piece.tensor].detach()
        if not piece.shape:
            return tensor
        return tensor.narrow(piece.dim, piece.start, piece.stop - piece.start)


def _copy_all(pairs: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> None:
    """Copies (target, source) pairs, those of like dtypes in one call, which CUDA can fuse."""
    alike: dict[object, tuple[list[torch.Tensor], list[torch.Tensor]]] = {}
    for target, source in pairs:
        targets, sources = alike.setdefault((target.dtype, source.dtype), ([], []))
        targets.append(target)
        sources.append(source)
    for targets, sources in alike.values():
        torch._foreach_copy_(targets, sources)


def _parts(fragment: Fragment, vector: torch.Tensor) -> Iterator[tuple[Piece, torch.Tensor]]:
    """Each piece with its part of the vector, in the piece's shape."""
    for piece, offset in zip(fragment.pieces, fragment.offsets, strict=True):
        yield piece, vector.narrow(0, offset, piece.num_elements).view(piece.shape)


def _spec(
    name: str, aliases: list[str], parameter: nn.Parameter, *, is_embedding: bool
) -> TensorSpec:
    if parameter.is_meta:
        raise UsageError(
            Reason.LAYOUT_IMPOSSIBLE,
            f"parameter {name!r} is on the meta device and has no values; materialise the model "
            "before it is trained",
            tensor=name,
        )
    return TensorSpec(
        name=name,
        shape=tuple(parameter.shape),
        dtype=str(parameter.dtype).removeprefix("torch."),
        role=Role.EMBEDDING if is_embedding else Role.BODY,
        aliases=tuple(aliases),
    )


def _embeddings(
    model: nn.Module, trainable: dict[int, list[str]], embedding_names: Collection[str] | None
) -> set[int]:
    """Ids of the trainable parameters whose role is embedding."""
    if embedding_names is None:
        found = {
            id(module.weight)
            for module in model.modules()
            if isinstance(module, nn.Embedding | nn.EmbeddingBag)
        }
        return found & trainable.keys()
    by_name = {name: key for key, names in trainable.items() for name in names}
    for name in embedding_names:
        if plain_name(name) not in by_name:
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"embedding_names has {name!r}, which is no trainable parameter of the model; "
                "the names are those of model.named_parameters()",
            )
    return {by_name[plain_name(name)] for name in embedding_names}

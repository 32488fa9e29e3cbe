"""Carries a learner's fragments between its model, its published copies and the wire.

A carrier handles three kinds of values for each fragment:

- The published copy, which an update replaces or adds to.
- Captures. A push sends the published copy minus a capture, and a seed sends the weights
  themselves.
- The residual of the last push, which the next push adds.

The rest of the learner only stores these values and hands them back. It therefore works alike for
one process, whose values are tensors, and for an island of many ranks, whose values are handles.

An update that *keeps steps* preserves the training since the push, instead of overwriting it.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol, TypeGuard

import numpy as np
import torch

from decoupled_diloco import memory
from decoupled_diloco.codecs import Payload
from decoupled_diloco.kernels import Floats, Sum, Term
from decoupled_diloco.layout import Fragment, Piece, TensorSpec
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.versions import Version, copy_digest
from learner_client.model.buffer_pool import host_vector, keep_buffers_in_workers
from learner_client.model.handles import Capture, HostCapture, Published, Residual
from learner_client.model.parameters import (
    CapturesAhead,
    KeepsSteps,
    ModuleParameters,
    Parameters,
    write_keeping_steps,
)
from learner_client.model.tensors import bytes_of, floats_of
from learner_client.sync.push_messages import Body, encode, encode_for, ranges_at
from learner_client.sync.routes import Routes
from learner_client.sync.updates import RangeChange, StagedUpdate, apply_verified, decode_range

_NUM_COMPARED_FIRST: Final = 64
"""Elements that are compared first. They differ in nearly every piece that is trained."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PushFormat:
    """The format in which the leader wants a push.

    Attributes:
        codec: the name of the codec.
        shards: the addresses of the shards; empty if the leader receives whole fragments.
        max_parts: the most parts in which one range may arrive.
        compress: whether to apply zstd, if the codec has it.
        feedback_decay: multiplies the last residual; None without error feedback.
    """

    codec: str
    shards: Sequence[str] = ()
    max_parts: int = 0
    compress: bool = True
    feedback_decay: float | None = None


class Encoded(NamedTuple):
    """A push that is ready to be sent.

    ``residual`` is None without error feedback. ``frozen`` is `OuterGradient.frozen_pieces`.
    """

    encoding: types_pb2.Encoding
    body: Body
    residual: Residual | None = None
    frozen: Sequence[int] = ()


class Fetched[P: Published](NamedTuple):
    """An update that the leader announced without its bytes, and that has been fetched since.

    Attributes:
        num_bytes: its size on the wire.
        apply: like `Carrier.apply`, given the resulting version and the held copy.
    """

    num_bytes: int
    apply: Callable[[Version, P | None], P]


class Carrier[P: Published, C_contra: Capture, R_contra: Residual](Protocol):
    """Reads, writes, encodes and decodes the values of fragments.

    An implementation chooses the types of a published copy, a capture and a residual. Methods that
    are not coroutines may compute for a long time, so the event loop must not call them. Only
    `read`, `write` and `capture` touch the model, and only the training thread may call those.

    Attributes:
        fetches_parts: whether it fetches updates itself, even from a leader without shards.
    """

    fetches_parts: bool

    @property
    def tensors(self) -> tuple[TensorSpec, ...]:
        """The names, shapes and dtypes of the model's trainable tensors."""

    async def connect(self, routes: Routes, leader: str, caller: pb.WatchRequest) -> None:
        """Prepares for transfers with the leader at an address. ``caller`` names this learner."""
        return

    async def aclose(self) -> None:
        """Ends whatever `connect` has started."""
        return

    def read(self, fragment: Fragment) -> P:
        """Returns the model's values as a published copy. The model must not be training."""

    def write(self, fragment: Fragment, published: P, since: C_contra | P | None = None) -> None:
        """Writes a published copy into the model, between two steps.

        With ``since``, a pushed capture or an earlier published copy, the fragment becomes
        ``(now - since) + published``, computed in fp32.
        """

    def stage_pushed(self, fragment: Fragment, published: P, pushed: C_contra) -> None:
        """Prepares ``pushed`` for `write` in the background, for example by pinning its memory.

        Call it after `apply` has prepared ``published``.
        """

    def capture(self, fragment: Fragment, capture: C_contra) -> None:
        """Copies a fragment as it is now, between two steps. The copy may finish later."""

    def digest(self, fragment: Fragment, published: P) -> bytes:
        """Returns the `copy_digest` of a published copy."""

    def encode_push(
        self,
        fragment: Fragment,
        base: P,
        local: C_contra | None,
        feedback: R_contra | None,
        wanted: PushFormat,
    ) -> Encoded:
        """Encodes the outer gradient ``base - local``, or without ``local`` the seed ``base``.

        ``feedback`` is the last residual, which it adds and may overwrite.
        """

    async def fetch(
        self,
        routes: Routes,
        fragment: Fragment,
        header: pb.UpdateHeader,
        request: pb.FetchRangeRequest,
    ) -> Fetched[P] | None:
        """Fetches an announced update into this process; see `Routes.fetch`."""
        shards = header.shard_addresses
        if (ranges := await routes.fetch(header, request, ranges_at(fragment, shards))) is None:
            return None

        def apply(result: Version, base: P | None) -> P:
            changes = [decode_range(x) for x in ranges]
            return self._apply_changes(fragment, changes, result, base, num_shards=len(shards))

        return Fetched(sum(x.num_bytes for x in ranges), apply)

    def apply(self, fragment: Fragment, update: StagedUpdate, held: tuple[Version, P] | None) -> P:
        """Returns an update's published copy, prepared for `write`.

        Raises:
            DilocoError: as `StagedUpdate.decode` and `apply_verified`.
        """
        _, base = held or (None, None)
        changes = [update.decode(held)]
        return self._apply_changes(fragment, changes, update.result, base, num_shards=0)

    def _apply_changes(
        self,
        fragment: Fragment,
        changes: Sequence[RangeChange],
        result: Version,
        base: P | None,
        num_shards: int,
    ) -> P:
        """Like `apply`, for one change from each shard, or a single one without shards."""


type AnyCarrier = Carrier[Any, Any, Any]
"""Any carrier. The learner never inspects its values, and only passes them back to it."""


class DividedModel:
    """A model that is spread over ranks. It has no ``Parameters``, but a carrier of handles."""

    carrier: AnyCarrier


class ProcessCarrier(Carrier[torch.Tensor, HostCapture, Floats]):
    """The carrier of one process, whose values are fp32 vectors on the CPU."""

    fetches_parts = False

    def __init__(self, parameters: Parameters) -> None:
        self._parameters = parameters
        # These abilities are optional for a script's own ``Parameters``.
        self._capturing = parameters if isinstance(parameters, CapturesAhead) else None
        self._keeping = parameters if isinstance(parameters, KeepsSteps) else None
        if type(parameters) is not ModuleParameters:
            # The script's code sees the vectors, so forked loader workers must inherit them.
            keep_buffers_in_workers()

    @property
    def tensors(self) -> tuple[TensorSpec, ...]:
        """See `Carrier`."""
        return self._parameters.tensors

    def read(self, fragment: Fragment) -> torch.Tensor:
        """See `Carrier`."""
        vector = host_vector(fragment.num_elements)
        self._parameters.read_fragment(fragment, vector)
        return vector

    def write(
        self,
        fragment: Fragment,
        published: torch.Tensor,
        since: HostCapture | torch.Tensor | None = None,
    ) -> None:
        """See `Carrier`. A capture is complete, because its push has waited for the device."""
        parameters = self._parameters
        if since is None:
            parameters.write_fragment(fragment, published)
            return
        if isinstance(since, torch.Tensor):  # The model's rounding of a published copy is no work.
            since = parameters.local_view_of(fragment, since)
        else:
            since = since.vector
        if _keeps_steps_in_place(parameters):
            parameters.keep_steps_on_devices(fragment, published, since)
        elif self._keeping is not None:
            self._keeping.write_keeping_steps(fragment, published, since)
        else:
            write_keeping_steps(parameters, fragment, published, since)

    def stage_pushed(
        self, fragment: Fragment, published: torch.Tensor, pushed: HostCapture
    ) -> None:
        """See `Carrier`."""
        if _keeps_steps_in_place(self._parameters):
            self._parameters.transfers.stage_pushed(fragment.index, published, pushed.vector)

    def capture(self, fragment: Fragment, capture: HostCapture) -> None:
        """See `Carrier`."""
        if self._capturing is None:
            self._parameters.read_fragment(fragment, capture.vector)
        else:
            self._capturing.capture(fragment, capture)

    def digest(self, fragment: Fragment, published: torch.Tensor) -> bytes:
        """See `Carrier`."""
        return copy_digest(bytes_of(published))

    def encode_push(
        self,
        fragment: Fragment,
        base: torch.Tensor,
        local: HostCapture | None,
        feedback: Floats | None,
        wanted: PushFormat,
    ) -> Encoded:
        """See `Carrier`."""
        if local is None:
            return Encoded(*encode_for(wanted.shards, fragment, Values(base, wanted).encode))
        # A bf16 model began from the rounded base, and that rounding must not count as training.
        rounded = self._parameters.local_view_of(fragment, base)
        if local.wait is not None:
            local.wait()
        gradient = OuterGradient(rounded, local.vector, feedback, wanted)
        encoded = Encoded(*encode_for(wanted.shards, fragment, gradient.encode), gradient.residual)
        if not isinstance(self._parameters, ModuleParameters):
            # Only a module tells which of its parameters are frozen.
            return encoded
        frozen = gradient.frozen_pieces(fragment.pieces, self._parameters.is_trained)
        return encoded._replace(frozen=frozen)

    def _apply_changes(
        self,
        fragment: Fragment,
        changes: Sequence[RangeChange],
        result: Version,
        base: torch.Tensor | None,
        num_shards: int,
    ) -> torch.Tensor:
        published = apply_verified(fragment.index, result, changes, base, is_private=True)
        if isinstance(self._parameters, ModuleParameters):
            self._parameters.stage(fragment, published)
        return published


def carrier_of(model: Parameters | DividedModel) -> AnyCarrier:
    """Returns a divided model's own carrier, or else a new `ProcessCarrier`."""
    return model.carrier if isinstance(model, DividedModel) else ProcessCarrier(model)


def _keeps_steps_in_place(parameters: Parameters) -> TypeGuard[ModuleParameters]:
    """Whether `write` may compute ``(now - pushed) + published`` in the model's own tensors.

    That bypasses ``read_fragment`` and ``write_fragment``, so a script must have replaced neither.
    """
    return isinstance(parameters, ModuleParameters) and all(
        getattr(getattr(parameters, name), "__func__", None) is getattr(ModuleParameters, name)
        for name in ("read_fragment", "write_fragment")
    )


def outer_gradient(base: torch.Tensor, local: torch.Tensor, feedback: Term | None = None) -> Sum:
    """Returns ``base - local + feedback``, all fp32 [n] on the CPU, computed as it is encoded."""
    further = () if feedback is None else (feedback,)
    return Sum(floats_of(base), Term(floats_of(local), factor=-1.0), *further)


class Values(NamedTuple):
    """A published copy, or a range of one, that is sent as it is."""

    vector: torch.Tensor
    wanted: PushFormat

    def encode(self, part: slice, *, compress: bool = True) -> tuple[types_pb2.Encoding, Payload]:
        """Encodes a slice of the vector, which must be cut at multiples of 2**18 elements."""
        return encode(floats_of(self.vector)[part], self.wanted.codec, compress=compress)


class OuterGradient:
    """``base - local``, plus the last residual. All are fp32 [n] on the CPU.

    Attributes:
        residual: receives the codec's error; None without error feedback.
    """

    def __init__(
        self, base: torch.Tensor, local: torch.Tensor, feedback: Floats | None, wanted: PushFormat
    ) -> None:
        self._base = base
        self._local = local
        self._feedback = feedback
        self._wanted = wanted
        self.residual = feedback  # Writing over it saves a quarter of the encoding's time.
        if feedback is None and wanted.feedback_decay is not None:
            self.residual = memory.empty(len(base), np.float32, is_private=True)

    def encode(self, part: slice, *, compress: bool = True) -> tuple[types_pb2.Encoding, Payload]:
        """Encodes a slice like `Values.encode`, and writes the codec's error into `residual`.

        It uses zstd only if both ``compress`` and the leader's format allow that.
        """
        feedback = self._feedback
        wanted = self._wanted
        compress = compress and wanted.compress
        decayed = None if feedback is None else Term(feedback[part], wanted.feedback_decay or 0.0)
        vector = outer_gradient(self._base[part], self._local[part], decayed)
        residual = None if self.residual is None else self.residual[part]
        return encode(vector, wanted.codec, residual=residual, compress=compress)

    def frozen_pieces(
        self, pieces: Sequence[Piece], is_trained: Mapping[str, bool], start: int = 0
    ) -> list[int]:
        """Returns the indices of the pieces that require no gradient and still equal the base.

        The values are compared because a script may change a frozen parameter itself, for example
        by averaging weights.

        Args:
            pieces: all pieces of the fragment.
            is_trained: whether each of this process's parameters requires a gradient. Other pieces
                are judged by their values alone.
            start: where the vectors begin, if they are only a range of the fragment.
        """
        frozen = []
        piece_stop = -start  # Relative to the vectors, so negative for pieces before them.
        for index, piece in enumerate(pieces):
            piece_start = piece_stop
            piece_stop += piece.num_elements
            if is_trained.get(piece.tensor):
                continue
            # A piece outside the vectors compares as equal. Other ranks judge its values.
            part = slice(max(piece_start, 0), max(piece_stop, 0))
            base = floats_of(self._base)[part]
            local = floats_of(self._local)[part]
            head = slice(_NUM_COMPARED_FIRST)
            if np.array_equal(base[head], local[head]) and np.array_equal(base, local):
                frozen.append(index)
        return frozen

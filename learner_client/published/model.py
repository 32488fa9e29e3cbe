"""A run's published model at one global step, whichever source it comes from."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import InitVar, dataclass

import torch

from decoupled_diloco.layout import Layout, Piece, TensorSpec
from decoupled_diloco.storage.buffer_sets import BufferSet
from learner_client.model.module_buffers import decode_buffers
from learner_client.model.saved_forms import inherit_tokenizer
from learner_client.model.vector_file import Vector, values_of


@dataclass(kw_only=True, eq=False, repr=False)
class PublishedModel:
    """A consistent cut of a run. Parameters are read one at a time, on demand.

    Args:
        run_uid: tells the run from others with its id.
        global_step: last committed global step of the cut.
        vectors: the published copy of each fragment.
        buffer_set: the run's persistent buffers; None where it holds none.
        unshared: names of the frozen parameters whose values the run does not hold.
        export_names: the first learner's `ExportNames` as JSON, if ``buffer_set`` has no newer.

    Attributes:
        buffers: the persistent buffers by name.
        merged_buffers: names of the buffers that the learners merge.
        omitted_buffers: names of the persistent buffers that the learners could not share.
    """

    run_id: str
    run_uid: str
    global_step: int
    layout: Layout
    vectors: Sequence[Vector]
    buffer_set: InitVar[BufferSet | None]
    unshared: tuple[str, ...]
    export_names: str

    def __post_init__(self, buffer_set: BufferSet | None) -> None:
        if buffer_set and (newer := buffer_set.export_names()):
            self.export_names = inherit_tokenizer(newer, self.export_names)
        self.buffers, self.omitted_buffers = decode_buffers(buffer_set) if buffer_set else ({}, ())
        self.merged_buffers = buffer_set.merged() if buffer_set else ()
        self._pieces: defaultdict[str, list[tuple[int, int, Piece]]] = defaultdict(list)
        for fragment in self.layout.fragments:
            for piece, offset in zip(fragment.pieces, fragment.offsets, strict=True):
                self._pieces[piece.tensor].append((fragment.index, offset, piece))

    def parameter(self, spec: TensorSpec, dtype: torch.dtype) -> torch.Tensor:
        """Returns one tensor of the layout on the CPU, cast as a learner casts it."""
        tensor = torch.empty(spec.shape, dtype=dtype, device="cpu")
        for fragment, offset, piece in self._pieces[spec.name]:
            part = tensor
            if piece.shape:
                part = tensor.narrow(piece.dim, piece.start, piece.stop - piece.start)
            values = values_of(self.vectors[fragment], offset, piece.num_elements)
            part.copy_(values.view(piece.shape))
        return tensor

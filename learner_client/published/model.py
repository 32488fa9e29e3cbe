"""A run's published model at one global step, whichever source it comes from."""

from collections import defaultdict
from collections.abc import Sequence

import torch

from decoupled_diloco.layout import Layout, Piece, TensorSpec
from decoupled_diloco.storage.buffer_sets import BufferSet
from learner_client.model.module_buffers import decode_buffers
from learner_client.model.saved_forms import inherit_tokenizer
from learner_client.model.vector_file import Vector, values_of


class PublishedModel:
    """A consistent cut of a run. Parameters are read one at a time, on demand.

    Args:
        run_uid: tells the run from others with its id.
        global_step: last committed global step of the cut.
        vectors: the published copy of each fragment.
        buffers: the run's persistent buffers; None where it holds none.
        unshared: names of the frozen parameters whose values the run does not hold.
        export_names: the first learner's `ExportNames` as JSON, if ``buffers`` has no newer.

    Attributes:
        merged_buffers: names of the buffers that the learners merge.
        omitted_buffers: names of the persistent buffers that the learners could not share.
    """

    def __init__(
        self,
        *,
        run_id: str,
        run_uid: str,
        global_step: int,
        layout: Layout,
        vectors: Sequence[Vector],
        buffers: BufferSet | None,
        unshared: tuple[str, ...],
        export_names: str,
    ) -> None:
        self.run_id = run_id
        self.run_uid = run_uid
        self.global_step = global_step
        self.layout = layout
        self.unshared = unshared
        newer = "" if buffers is None else buffers.export_names()
        self.export_names = inherit_tokenizer(newer, export_names) if newer else export_names
        self.buffers, self.omitted_buffers = (
            ({}, ()) if buffers is None else decode_buffers(buffers)
        )
        self.merged_buffers = () if buffers is None else buffers.merged()
        self._vectors = vectors
        self._pieces: defaultdict[str, list[tuple[int, int, Piece]]] = defaultdict(list)
        for fragment in layout.fragments:
            for piece, offset in zip(fragment.pieces, fragment.offsets, strict=True):
                self._pieces[piece.tensor].append((fragment.index, offset, piece))

    def parameter(self, spec: TensorSpec, dtype: torch.dtype) -> torch.Tensor:
        """Returns one tensor of the layout on the CPU, cast as a learner casts it."""
        tensor = torch.empty(spec.shape, dtype=dtype, device="cpu")
        for fragment, offset, piece in self._pieces[spec.name]:
            part = tensor
            if piece.shape:
                part = tensor.narrow(piece.dim, piece.start, piece.stop - piece.start)
            values = values_of(self._vectors[fragment], offset, piece.num_elements)
            part.copy_(values.view(piece.shape))
        return tensor

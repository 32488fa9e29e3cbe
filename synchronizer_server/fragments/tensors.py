"""The tensors of a run: fragment states, running sums, and results that await their commit.

Everything here runs on the tensor runner, one job at a time in the order of the core's effects;
that order is the order of the fp32 sums.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import torch

from decoupled_diloco.codecs import Payload, codec_in_force, get_codec
from decoupled_diloco.codecs.slabs import Vector, combine, dense
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout, Piece, Role
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import Version
from synchronizer_server.fragments.updates import FULL_CODEC, Update, make_update
from synchronizer_server.merge.accumulate import Accumulator, MergeMethod, blocks_for
from synchronizer_server.merge.fragment_state import FragmentState, advance, apply_update
from synchronizer_server.merge.heloco import corrected
from synchronizer_server.merge.outer import OuterSettings
from synchronizer_server.merge.units import Granularity, unit_norms
from synchronizer_server.merge.validate import check_norm, check_outer_gradient

logger = logging.getLogger(__name__)

_SMALL_ELEMENTS: Final = 1 << 14
"""A push up to this size is kept decoded: it takes little memory, and call overhead dominates."""


@dataclass(frozen=True, slots=True, eq=False)
class Staged:
    """A fully validated outer gradient that is still in wire format.

    Attributes:
        read: returns it as a vector, fp32 [n].
        lengths: the norms of its units, fp64 [units].
    """

    read: Callable[[], Vector]
    lengths: torch.Tensor


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Merged:
    """Result of a round that is not published yet.

    Attributes:
        state: the fragment's new state.
        update: the update for watchers.
    """

    state: FragmentState
    update: Update


class FragmentStates:
    """Holds and merges the fragments of one layout.

    Args:
        layout: the run's layout.
        settings: settings of the run.
        term: term of leadership, part of every new version.
    """

    def __init__(self, layout: Layout, settings: RunSettings, term: int) -> None:
        self._layout = layout
        self._settings = settings
        self._term = term
        self._outer = OuterSettings.of(settings)
        self._states: list[FragmentState] = []
        self._sums: dict[int, Accumulator] = {}

    def start(self, states: list[FragmentState]) -> None:
        """Initializes from one state per fragment."""
        assert len(states) == self._layout.num_fragments, "one state per fragment"
        self._states = states

    def state(self, fragment: int) -> FragmentState:
        """Returns a fragment's state after its last published round."""
        return self._states[fragment]

    def decode(self, codec: str, payload: Payload, fragment: int) -> tuple[Staged, float]:
        """Validates an outer gradient by decoding it slab by slab. Changes no state.

        Returns:
            The input for `accumulate` or `add`, which references ``payload``, and the L2 norm.

        Raises:
            DilocoError: the outer gradient cannot be merged.
        """
        num_elements = self._layout.fragments[fragment].num_elements
        read: Callable[[], Vector] = partial(get_codec(codec).view, payload, num_elements)
        if num_elements <= _SMALL_ELEMENTS:
            read = partial(dense, dense(read()))
        lengths = unit_norms(blocks_for(*self._merging(fragment)), read())
        norm = check_norm(math.hypot(*lengths.tolist()), self._settings.max_outer_gradient_norm)
        return Staged(read, lengths), norm

    def decode_seed(self, codec: str, payload: Payload, fragment: int) -> torch.Tensor:
        """Decodes a fragment's initial weights, fp32 [n].

        Raises:
            DilocoError: the payload is invalid.
        """
        num_elements = self._layout.fragments[fragment].num_elements
        vector = get_codec(codec).decode(payload, num_elements)
        check_outer_gradient(vector, num_elements=num_elements)
        return vector

    def accumulate(
        self, global_step: int, fragment: int, staged: Staged | torch.Tensor, weight: float,
        older_base: torch.Tensor | None,
    ) -> None:  # fmt: skip
        """Adds an accepted contribution to the sum of its round.

        Args:
            global_step: its round.
            fragment: the round's fragment.
            staged: outer gradient, from `decode` or as fp32 [n].
            weight: its weight.
            older_base: the published copy that it was computed against, if that is not the newest
                one. The difference is added first.
        """
        shift = None
        if older_base is not None:
            shift = combine(torch.sub, self._states[fragment].published, older_base)
        self.add(global_step, fragment, staged, weight, shift)

    def add(
        self, global_step: int, fragment: int, staged: Staged | torch.Tensor, weight: float,
        shift: Vector | None,
    ) -> None:  # fmt: skip
        """Like `accumulate`, for owners, which hold no fragment states.

        ``shift``, fp32 [n], is ``published_now - published_base``. A learner sends ``base -
        local``, so adding the shift gives ``published_now - local``. HeLoCo does need the states;
        see `RunSettings.check_owners`.
        """
        vector = staged.read() if isinstance(staged, Staged) else staged
        lengths = staged.lengths if isinstance(staged, Staged) and shift is None else None
        if shift is not None:
            vector = combine(torch.add, vector, shift)
        if self._outer.heloco:
            buffer, pieces = (
                self._states[fragment].momentum,
                self._layout.fragments[fragment].pieces,
            )
            vector, lengths = corrected(dense(vector), buffer, pieces, self._outer.momentum), None
        if global_step not in self._sums:
            self._sums[global_step] = Accumulator(*self._merging(fragment))
        self._sums[global_step].add(vector, weight, lengths)

    def take_sum(self, global_step: int) -> torch.Tensor:
        """Removes the sum of a round, and returns its merged outer gradient, fp32 [n]."""
        return self._sums.pop(global_step).result()

    def merge(
        self, global_step: int, fragment: int, base: Version, chosen: str = "",
        gradient: torch.Tensor | None = None,
    ) -> Merged:  # fmt: skip
        """Computes the outer step of a full round. The state is unchanged until `publish`.

        ``chosen`` is the codec of the update if the setting is ``auto``. ``gradient``, fp32 [n],
        replaces `take_sum` if an owner summed the round.
        """
        down = get_codec(codec_in_force(self._settings.codec_down, chosen))
        gradient = self.take_sum(global_step) if gradient is None else gradient
        state = self._states[fragment]
        try:
            after, payload = advance(state, gradient, self._outer, down)
        except DilocoError as error:
            if error.reason is not Reason.NON_FINITE:
                raise
            logger.error("round %d changes nothing: %s", global_step, error.message)
            payload = down.encode(torch.zeros_like(state.published))
            same = apply_update(state.published, payload, down)
            after = FragmentState(published=same, residual=state.residual, momentum=state.momentum)
        result = Version(self._term, global_step, after.digest())
        update = make_update(
            fragment,
            base=base,
            result=result,
            codec=down.name,
            payload=payload,
            num_elements=after.published.numel(),
        )
        return Merged(state=after, update=update)

    def roll_back(self, global_step: int, fragment: int, copy: torch.Tensor) -> Merged:
        """Computes a rollback to ``copy``, fp32 [n], with zero residual and momentum."""
        state = FragmentState.seeded(copy)
        update = make_update(
            fragment,
            base=None,
            result=Version(self._term, global_step, state.digest()),
            codec=FULL_CODEC,
            payload=get_codec(FULL_CODEC).encode(state.published),
            num_elements=copy.numel(),
        )
        return Merged(state=state, update=update)

    def publish(self, merged: Merged) -> None:
        """Makes a persisted result the fragment's state."""
        self._states[merged.update.fragment] = merged.state

    def _merging(self, fragment: int) -> tuple[Sequence[Piece], MergeMethod, Granularity]:
        spec = self._layout.fragments[fragment]
        average = spec.role is Role.EMBEDDING
        method = MergeMethod.AVERAGE if average else MergeMethod(self._settings.merge)
        return spec.pieces, method, Granularity(self._settings.granularity)

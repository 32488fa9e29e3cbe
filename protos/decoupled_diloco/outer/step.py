"""The outer step: SGD with (Nesterov) momentum in fp32 (paper section 2), and its update."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import numpy as np

from decoupled_diloco import memory
from decoupled_diloco.codecs import Codec, Payload
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.kernels import Coded, Floats, Format, Kind, Sum, backend, bytes_of
from decoupled_diloco.kernels.formats import Digests
from decoupled_diloco.outer.adam import GatedAdam
from decoupled_diloco.outer.state import FragmentState
from decoupled_diloco.settings import RunSettings

_STAGGER: Final = 160
"""Elements between the starts of a state's vectors, relative to their pages.

Vectors with equal offsets compete for the same cache sets, which makes the step a fifth slower.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class OuterSettings:
    """Settings of the outer optimizer; constant over a run.

    Attributes:
        learning_rate: outer learning rate, finite and above 0.
        momentum: mu, in [0, 1); 0 is plain SGD.
        nesterov: look-ahead form of the momentum; without effect at ``momentum`` 0.
        heloco: contributions are `heloco.corrected`, and the look-ahead is by a moving average.

    Raises:
        UsageError: ``CONFIG_INVALID`` for a value out of range.
    """

    learning_rate: float
    momentum: float
    nesterov: bool
    heloco: bool = False

    @classmethod
    def of(cls, run: RunSettings) -> OuterSettings:
        """The outer optimizer that the settings of a run name."""
        return cls(
            learning_rate=run.outer_learning_rate,
            momentum=0.0 if run.outer_optimizer == "sgd" else run.outer_momentum,
            nesterov=True,
            heloco=run.outer_optimizer == "heloco",
        )

    def __post_init__(self) -> None:
        if not (math.isfinite(self.learning_rate) and self.learning_rate > 0):
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"outer learning rate is {self.learning_rate}; give a finite number above 0",
            )
        if not 0 <= self.momentum < 1:
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"outer momentum is {self.momentum}; give a number from 0 to below 1",
            )


class Stepped(NamedTuple):
    """The result of an outer step.

    Attributes:
        state: the fragment's new state.
        update: scales and codes of the change of the published copy.
        is_taken: False if the step would have produced NaN or infinity. The update is zero then.
    """

    state: FragmentState
    update: memoryview
    is_taken: bool


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class OuterStep:
    """Everything that determines a fragment's next state, given its current one.

    Attributes:
        gradient: the merged outer gradient D, old minus new, as a payload.
        gradient_codec: its codec.
        optimizer: learning rate, momentum and form.
        update_codec: the codec of the update. What it loses stays in the residual.
        adam: with CGAD, it gives the direction of the step.
    """

    gradient: Payload
    gradient_codec: Codec
    optimizer: OuterSettings
    update_codec: Codec
    adam: GatedAdam | None = None

    def apply(self, state: FragmentState) -> Stepped:
        """Computes the state after this step. The result is the same on every machine.

        With momentum b, and x as published copy plus residual::

            b'        = mu*b + D
            x'        = x - lr*(D + mu*b')          # without Nesterov, x - lr*b'
            update    = encode(x' - published)
            published = published + decode(update)
            residual  = x' - published

        HeLoCo's momentum is ``(1 - mu)*b``, so that a stored b means the same to every optimizer.

        Raises:
            DilocoError: as `Codec.view`, if the gradient does not fit the fragment.
        """
        if self.adam is not None:
            return self._apply_adam(state, self.adam)
        size, layout, optimizer = len(state.published), self.update_codec.format, self.optimizer
        gradient = self.gradient_codec.view(self.gradient, size).buffers
        mu = optimizer.momentum
        look_ahead = mu * (1 - mu) if optimizer.heloco else mu
        numbers = (optimizer.learning_rate, mu, look_ahead, optimizer.nesterov and mu > 0)
        old = (state.published, state.residual, state.momentum)
        published, residual, momentum = (_staggered(size, place) for place in range(3))
        update = memory.empty(layout.num_bytes(size), np.uint8).data
        new, target = (published, residual, momentum), Coded.of(layout, size, update).buffers

        def work(start: int, stop: int, digests: Digests) -> bool:
            return backend.outer_step(old, gradient, numbers, start, stop, new, target, digests)

        are_finite, slabs = backend.run_hashed(published, work)
        if not all(are_finite):
            return self._skip(state)
        after = FragmentState(published=published, residual=residual, momentum=momentum)
        after.slabs.append(slabs)
        return Stepped(after, update.toreadonly(), is_taken=True)

    def _apply_adam(self, state: FragmentState, adam: GatedAdam) -> Stepped:
        """Takes a step of plain SGD along Adam's direction."""
        gradient = self.gradient_codec.view(self.gradient, len(state.published))
        if adam.gate == 0:
            return self._skip(state)._replace(is_taken=True)
        direction, momentum, second_moment = adam.advance(state, gradient, self.optimizer.momentum)
        stepped = OuterStep(
            gradient=bytes_of(direction),
            gradient_codec=Codec(Format(Kind.FP32)),
            optimizer=replace(self.optimizer, momentum=0.0),
            update_codec=self.update_codec,
        ).apply(state)
        if not stepped.is_taken:
            return stepped
        after = replace(stepped.state, momentum=momentum, second_moment=second_moment)
        after.slabs.extend(stepped.state.slabs)
        return stepped._replace(state=after)

    def _skip(self, state: FragmentState) -> Stepped:
        size, layout = len(state.published), self.update_codec.format
        update = Sum(np.zeros(size, dtype=np.float32)).encode(layout)
        # Learners add the zeros too, which turns -0 into +0.
        published = Sum(state.published, Coded.of(layout, size, update)).dense()
        after = replace(state, published=published, is_fresh=False, digests={})
        return Stepped(after, update, is_taken=False)


def _staggered(size: int, place: int) -> Floats:
    """Returns an uninitialized fp32 [size] for the first, second or third place in a state."""
    return memory.empty(size + 2 * _STAGGER, np.float32)[place * _STAGGER :][:size]

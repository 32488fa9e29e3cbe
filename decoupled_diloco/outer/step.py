"""The outer step: SGD with (Nesterov) momentum in fp32 (paper section 2), and its update."""

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import numpy as np

from decoupled_diloco import memory
from decoupled_diloco.codecs import Codec, Payload
from decoupled_diloco.kernels import Coded, Floats, Format, Kind, Sum, backend, bytes_of
from decoupled_diloco.outer.optimizer import OuterOptimizer, OuterSettings
from decoupled_diloco.outer.state import FragmentState

_STAGGER: Final = 160
"""Elements between the starts of a state's vectors, relative to their pages.

Vectors with equal offsets compete for the same cache sets, which makes the step a fifth slower.
"""

_MAX_RULE_BYTES: Final = 2048
"""Half of the line that describes a log entry."""


@dataclass(frozen=True, kw_only=True)
class Rule:
    """Names the optimizer whose `OuterOptimizer.step` takes a round's step, and its numbers.

    Raises:
        ValueError: a log entry could not hold the numbers.
    """

    optimizer: str
    numbers: Mapping[str, float]

    def __post_init__(self) -> None:
        is_short = len(json.dumps([self.optimizer, dict(self.numbers)])) <= _MAX_RULE_BYTES
        if not (is_short and all(map(math.isfinite, self.numbers.values()))):
            raise ValueError(f"outer optimizer {self.optimizer!r} must log a few finite numbers")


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
        rule: gives the direction of the step, if the optimizer has a `OuterOptimizer.step`.
    """

    gradient: Payload
    gradient_codec: Codec
    optimizer: OuterSettings
    update_codec: Codec
    rule: Rule | None = None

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
            MissingOptimizerError: this process lacks the optimizer of the rule.
        """
        if self.rule is not None:
            return self._apply_rule(state, self.rule)
        size = len(state.published)
        layout = self.update_codec.format
        optimizer = self.optimizer
        gradient = self.gradient_codec.view(self.gradient, size).buffers
        mu = optimizer.momentum
        look_ahead = mu * (1 - mu) if optimizer.heloco else mu
        numbers = (optimizer.learning_rate, mu, look_ahead, optimizer.nesterov and mu > 0)
        old = (state.published, state.residual, state.momentum)
        published, residual, momentum = (_staggered(size, slot) for slot in range(3))
        update = memory.empty(layout.num_bytes(size), np.uint8).data
        new = (published, residual, momentum)
        target = Coded.of(layout, size, update).buffers
        if (slabs := backend.outer_step(old, gradient, numbers, new, target)) is None:
            return self._skip(state)
        after = FragmentState(published=published, residual=residual, momentum=momentum)
        after.slabs.append(slabs)
        return Stepped(after, update.toreadonly(), is_taken=True)

    def _apply_rule(self, state: FragmentState, rule: Rule) -> Stepped:
        """Takes a step of plain SGD along the direction that the optimizer gives."""
        optimizer = OuterOptimizer.named(rule.optimizer)
        size = len(state.published)
        gradient = self.gradient_codec.decode(self.gradient, size)
        moments = optimizer.step(state.read_only(), gradient, self.optimizer, rule.numbers)
        if moments is None:
            return self._skip(state)._replace(is_taken=True)
        given = (moments.direction, moments.momentum, *moments.extra.values())
        shapes = {np.shape(x) for x in given}
        if set(moments.extra) != set(optimizer.extra_state) or shapes != {(size,)}:
            raise ValueError(
                f"the step of outer optimizer {rule.optimizer!r} must return vectors as long as "
                f"the gradient, and the extra state {optimizer.extra_state}"
            )
        direction, momentum, *extra = (np.ascontiguousarray(x, np.float32) for x in given)
        if not all(np.isfinite(Sum(x).norms()[0]) for x in (momentum, *extra)):
            return self._skip(state)
        stepped = OuterStep(
            gradient=bytes_of(direction),
            gradient_codec=Codec(Format(Kind.FP32)),
            optimizer=replace(self.optimizer, momentum=0.0),
            update_codec=self.update_codec,
        ).apply(state)
        if not stepped.is_taken:
            return stepped
        named = dict(zip(moments.extra, extra, strict=True))
        after = replace(stepped.state, momentum=momentum, extra=named)
        after.slabs.extend(stepped.state.slabs)
        return stepped._replace(state=after)

    def _skip(self, state: FragmentState) -> Stepped:
        size = len(state.published)
        layout = self.update_codec.format
        update = Sum(np.zeros(size, dtype=np.float32)).encode(layout)
        # Learners add the zeros too, which turns -0 into +0.
        published = Sum(state.published, Coded.of(layout, size, update)).dense()
        after = replace(state, published=published, is_fresh=False, digests={})
        return Stepped(after, update, is_taken=False)


def _staggered(size: int, slot: int) -> Floats:
    """Returns an uninitialized fp32 [size] for the first, second or third slot in a state."""
    return memory.empty(size + 2 * _STAGGER, np.float32)[slot * _STAGGER :][:size]

"""The direction of CGAD's outer step: Adam on a gradient that its age has scaled down."""

from __future__ import annotations

from dataclasses import astuple, dataclass
from typing import Final, NamedTuple, Self

import numpy as np

from decoupled_diloco import memory
from decoupled_diloco.kernels import Floats, Sum, Vector, backend
from decoupled_diloco.outer.state import FragmentState
from decoupled_diloco.values.versions import SLAB

_BETA2: Final = 0.95
_EPSILON: Final = 1e-8


class Moments(NamedTuple):
    """The direction of a step, and the buffers after it; each is fp32 [n]."""

    direction: Floats
    momentum: Floats
    second_moment: Floats


@dataclass(frozen=True, slots=True, kw_only=True)
class GatedAdam:
    """The numbers of one step. They are logged, so that recovery depends on no math library.

    Attributes:
        gate: s, from 0 for a gradient that is dropped to 1 for a fresh one.
        first_bias: ``1 - mu^t`` at the fragment's merge number t.
        second_bias: ``1 - beta2^t``.

    Raises:
        ValueError: a number is out of range.
    """

    gate: float
    first_bias: float
    second_bias: float

    @classmethod
    def at(cls, count: int, mu: float, gate: float) -> Self:
        """Returns the numbers for a fragment's merge number ``count``, which starts at 1."""
        return cls(gate=gate, first_bias=1 - mu**count, second_bias=1 - _BETA2**count)

    def __post_init__(self) -> None:
        if not (all(0 <= x <= 1 for x in astuple(self)) and self.first_bias and self.second_bias):
            raise ValueError(f"{self} is out of range")

    def advance(self, state: FragmentState, gradient: Vector, mu: float) -> Moments:
        """Computes the moments after the merged gradient D.

        Every operation is a single IEEE operation, so all machines agree::

            b'        = mu*b + s*D
            v'        = beta2*v + (1 - beta2)*(s*D)^2
            direction = s * (1 - mu)*b' / first_bias / (sqrt(v' / second_bias) + epsilon)

        A state without v begins with ``b = 0`` and ``v' = second_bias * (s*D)^2``. That is Adam's
        first step, and it keeps the step short after a rollback or a change of optimizer.
        The direction is NaN wherever a moment is not finite.
        """
        buffers = (memory.empty(len(gradient), np.float32) for _ in range(2))
        result = Moments(Sum(gradient, scale=self.gate).dense(), *buffers)
        length = np.float32(self.gate * (1 - mu) / self.first_bias)

        def work(start: int, stop: int) -> None:
            for part in (slice(x, x + SLAB) for x in range(start, stop, SLAB)):
                d, b, v = (vector[part] for vector in result)
                with np.errstate(all="ignore"):
                    if state.second_moment is None:
                        b[:], v[:] = d, self.second_bias * (d * d)
                    else:
                        b[:] = mu * state.momentum[part] + d
                        v[:] = _BETA2 * state.second_moment[part] + (1 - _BETA2) * (d * d)
                    d[:] = length * b / (np.sqrt(v / self.second_bias) + _EPSILON) + (v - v)

        backend.run_ranges(len(gradient), work)
        return result

"""CGAD: Adam on an outer gradient that its age has scaled down (arXiv 2605.09126)."""

import math
from collections.abc import Mapping, Sequence
from typing import ClassVar, Final

import numpy as np

from decoupled_diloco import memory
from decoupled_diloco.errors import conflict
from decoupled_diloco.kernels import Floats, backend
from decoupled_diloco.outer.optimizer import Moments, OuterOptimizer, OuterSettings, Push
from decoupled_diloco.outer.state import FragmentState
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import SLAB

# The source's constants.
_DECAY: Final = 0.2
_CUTOFF: Final = 32
_BETA2: Final = 0.95
_EPSILON: Final = 1e-8

_MAX_RATE: Final = 0.2


class Cgad(OuterOptimizer):
    """Weighs each push by the gate of its age, and scales Adam's step by the mean gate."""

    defaults: ClassVar = {"outer_learning_rate": 0.001, "outer_momentum": 0.9}
    extra_state = ("second_moment",)
    cpu_ns = 11.0

    @classmethod
    def check(cls, run: RunSettings) -> None:
        """See `OuterOptimizer`."""
        if run.outer_learning_rate > _MAX_RATE:
            raise conflict(
                f"outer_learning_rate is {run.outer_learning_rate}, and cgad moves every weight "
                f"by about that much in each merge; give at most {_MAX_RATE}, such as 0.001"
            )

    def push(self, push: Push, momentum: Floats) -> Push:
        """See `OuterOptimizer`."""
        return push._replace(weight=push.weight * gate_at(push.age))

    def numbers(self, count: int, pushes: Sequence[tuple[float, int]]) -> Mapping[str, float]:
        """See `numbers_at`. The gate is 1 if no push has any weight."""
        total = gated = 0.0
        for weight, age in pushes:  # the rounding of sum() depends on Python's version
            total = total + weight
            gated = gated + weight * gate_at(age)
        return numbers_at(count, self.run.outer_momentum, gated / total if total else 1.0)

    @classmethod
    def step(
        cls,
        state: FragmentState,
        gradient: Floats,
        settings: OuterSettings,
        numbers: Mapping[str, float],
    ) -> Moments | None:
        """Computes the moments after the merged gradient D.

        With the gate s::

            b'        = mu*b + s*D
            v'        = beta2*v + (1 - beta2)*(s*D)^2
            direction = s * (1 - mu)*b' / first_bias / (sqrt(v' / second_bias) + epsilon)

        A state without v begins with ``b = 0`` and ``v' = second_bias * (s*D)^2``. That is Adam's
        first step, and it keeps the step short after a rollback or a change of optimizer.

        Raises:
            ValueError: a number is missing or out of range.
        """
        gate, first_bias, second_bias = _checked(numbers)
        if gate == 0:
            return None
        mu = settings.momentum
        old = state.extra.get("second_moment")
        momentum, second = (memory.empty(len(gradient), np.float32) for _ in range(2))
        length = np.float32(gate * (1 - mu) / first_bias)

        def work(start: int, stop: int) -> None:
            for part in (slice(x, x + SLAB) for x in range(start, stop, SLAB)):
                d = gradient[part]
                b = momentum[part]
                v = second[part]
                with np.errstate(all="ignore"):
                    d *= np.float32(gate)
                    if old is None:
                        b[:] = d
                        v[:] = second_bias * (d * d)
                    else:
                        b[:] = mu * state.momentum[part] + d
                        v[:] = _BETA2 * old[part] + (1 - _BETA2) * (d * d)
                    d[:] = length * b / (np.sqrt(v / second_bias) + _EPSILON) + (v - v)

        backend.run_ranges(len(gradient), work)
        return Moments(gradient, momentum, {"second_moment": second})


def numbers_at(count: int, mu: float, gate: float) -> dict[str, float]:
    """Returns the numbers that the log holds for one step.

    Args:
        count: the fragment's merge number, which starts at 1.
        mu: the outer momentum.
        gate: s, from 0 for a gradient that is dropped to 1 for a fresh one.
    """
    return {"gate": gate, "first_bias": 1 - mu**count, "second_bias": 1 - _BETA2**count}


def _checked(numbers: Mapping[str, float]) -> tuple[float, float, float]:
    gate, first, second = (numbers.get(x, math.nan) for x in ("gate", "first_bias", "second_bias"))
    if not (0 <= gate <= 1 and 0 < first <= 1 and 0 < second <= 1):
        raise ValueError(f"{numbers} is out of range")
    return gate, first, second


def gate_at(age: int) -> float:
    """Returns the factor of a push whose base has missed ``age`` merges of its fragment."""
    if age >= _CUTOFF:
        return 0.0
    exact = (1 + math.cos(math.pi * age / _CUTOFF)) / 2 * math.exp(-_DECAY * age)
    return float(np.float32(exact))  # math libraries differ in the last bits of a double

"""An outer optimizer in a package of its own. See docs/outer-optimizers.md.

pip install ./examples/outer_optimizer
diloco run --outer-optimizer aggmo
"""

from collections.abc import Mapping
from typing import ClassVar

from decoupled_diloco.kernels import Floats
from decoupled_diloco.outer import FragmentState, Moments, OuterOptimizer, OuterSettings


class AggMo(OuterOptimizer):
    """Aggregated momentum: the mean of a fast and a slow momentum, whose oscillations differ."""

    defaults: ClassVar = {"outer_learning_rate": 0.4, "outer_momentum": 0.5}
    extra_state = ("slow_momentum",)
    work_vectors = 4

    @classmethod
    def step(
        cls,
        state: FragmentState,
        gradient: Floats,
        settings: OuterSettings,
        numbers: Mapping[str, float],
    ) -> Moments:
        """Moves by the mean of both. The slow one remembers twice as many merges."""
        mu = settings.momentum
        fast = mu * state.momentum + gradient
        slow = (1 + mu) / 2 * state.extra.get("slow_momentum", 0.0) + gradient
        return Moments((fast + slow) / 2, fast, {"slow_momentum": slow})

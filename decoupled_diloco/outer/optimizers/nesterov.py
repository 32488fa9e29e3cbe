"""DiLoCo's outer optimizer."""

from decoupled_diloco.outer.optimizer import OuterOptimizer


class Nesterov(OuterOptimizer):
    """SGD with Nesterov momentum, which is what `OuterOptimizer` does without any hook."""

    work_vectors = 0

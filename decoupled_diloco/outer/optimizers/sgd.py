"""The outer step without momentum."""

from dataclasses import replace

from decoupled_diloco.outer.optimizer import OuterOptimizer, OuterSettings
from decoupled_diloco.settings import RunSettings


class Sgd(OuterOptimizer):
    """Plain SGD, which ignores ``outer_momentum``."""

    work_vectors = 0

    @classmethod
    def settings(cls, run: RunSettings) -> OuterSettings:
        """See `OuterOptimizer`."""
        return replace(super().settings(run), momentum=0.0)

"""A fragment's state, the outer step and the outer optimizers.

Leaders, standbys and exports all compute the step.
"""

from decoupled_diloco.outer.optimizer import Moments, OuterOptimizer, OuterSettings, Push
from decoupled_diloco.outer.state import FragmentState
from decoupled_diloco.outer.step import OuterStep

__all__ = [
    "FragmentState",
    "Moments",
    "OuterOptimizer",
    "OuterSettings",
    "OuterStep",
    "Push",
]

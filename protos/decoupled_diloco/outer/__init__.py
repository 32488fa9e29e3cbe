"""A fragment's state and the outer step, which leaders, standbys and exports all compute."""

from decoupled_diloco.outer.adam import GatedAdam
from decoupled_diloco.outer.state import FragmentState, ShardedState
from decoupled_diloco.outer.step import OuterSettings, OuterStep

__all__ = ["FragmentState", "GatedAdam", "OuterSettings", "OuterStep", "ShardedState"]

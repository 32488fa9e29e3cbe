"""When logs are checkpointed, synced and sent, for fragments and for their ranges."""

from __future__ import annotations

from typing import Final

from decoupled_diloco.outer import FragmentState

MAX_UNSYNCED_ROUNDS: Final = 7
"""Published rounds that shards may lose in a power cut, unless the durability is ``disk``."""


def is_checkpoint_due(
    fragment: int, global_step: int, *, log_length: int, num_fragments: int, every: int
) -> bool:
    """Whether to checkpoint a fragment with ``log_length`` entries since its last checkpoint.

    Fragments take turns, so that every full sync writes the same share of the model. A fragment
    that has missed its turn is due once its log is longer than ``every``.
    """
    is_turn = (global_step // num_fragments + fragment) % every == 0
    return log_length > 0 and (is_turn or log_length > every)


def max_catch_up_bytes(state: FragmentState) -> int:
    """Returns the most log bytes worth sending to a standby, which is the size of the state."""
    return sum(vector.nbytes for vector in state.all_named().values())

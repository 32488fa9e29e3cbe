"""Tells a write to the store that hangs from one that is merely large."""

from typing import Final

from decoupled_diloco.layout import Layout

_SHORTEST_HANG_S: Final = 10.0
_SLOWEST_BYTES_PER_S: Final = 10e6
_BYTES_PER_PARAMETER: Final = 12
"""The published copy, the outer momentum and the residual, in fp32."""


def write_limit_s(layout: Layout | None, *, is_whole_model: bool) -> float:
    """Returns the time after which one write to a store hangs, in seconds.

    Args:
        layout: the run's layout; None if the store holds no tensors, as with shards.
        is_whole_model: True if the write may hold every fragment, instead of only one.
    """
    sizes = [0] if layout is None else [x.num_elements for x in layout.fragments]
    num_bytes = _BYTES_PER_PARAMETER * (sum(sizes) if is_whole_model else max(sizes))
    return _SHORTEST_HANG_S + num_bytes / _SLOWEST_BYTES_PER_S


def describe_hang(waited_s: float, limit_s: float) -> str:
    """Describes a write that has outlasted its limit; empty for any other."""
    if waited_s <= limit_s:
        return ""
    return f"the store hangs: its disk has not finished a write for {waited_s:.0f} s"

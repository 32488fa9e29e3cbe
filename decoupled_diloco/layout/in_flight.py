"""Limits on the fragments in flight between a learner's accelerator and its host.

The learner enforces them, and ``diloco plan`` counts them. See docs/islands.md#memory-in-flight.
"""

from typing import Final

PINNED_BUFFER_ELEMENTS: Final = 1 << 21
"""Elements of a full allocation of pinned memory, 8 MiB in fp32."""

MAX_ON_DEVICE: Final = 3
"""Fragments in flight on the device. An update with kept steps takes three, and so do the copies of
one step at the default overlap."""

MAX_FLAT_ELEMENTS: Final = 1 << 28
"""Elements of a vector on the device, 1 GiB in fp32. A larger fragment passes through in portions.

A lower limit would slow the training, which waits for the portions that do not fit.
"""

MAX_STAGED: Final = 4
"""Updates that are pinned ahead of their step. A join receives all, and must not pin them all."""


def most_on_device(replicas: float = 1, *, keeps_steps: bool = False) -> float:
    """Returns the most fp32 fragments that a learner keeps on its device, beside the model.

    Each of an island's ``replicas`` takes every update. They divide each copy among them, unless
    they keep their delayed steps, for which each needs its own.
    """
    last_copy = replicas if keeps_steps else 1
    return replicas * (MAX_ON_DEVICE - 1) + last_copy


def most_pinned(
    overlap: int, span: int = 1, *, keeps_steps: bool = False, replicas: float = 1
) -> float:
    """Returns the most fp32 fragments that a learner keeps in pinned memory.

    Args:
        overlap: tau.
        span: the rounds that one step serves; 1 unless the learner is slower than the fleet.
        keeps_steps: whether it keeps its delayed steps. An update then brings a pushed copy.
        replicas: see `most_on_device`.
    """
    due = overlap + span
    uploading = max(due, MAX_STAGED)
    being_made = 1
    inward = (MAX_STAGED + uploading) * (2 if keeps_steps else 1)
    outward = due + most_pushes(overlap) + being_made
    return (replicas if keeps_steps else 1) * outward + replicas * inward


def most_retained(overlap: int, span: int = 1) -> int:
    """Returns the most pushed fp32 copies that wait for their updates in a learner's host memory.

    They cover the rounds that one step can serve, and the rounds still in flight from the step
    before. Beyond this, the learner declines a pull. See `most_pinned` for the arguments.
    """
    return 2 * overlap + span


def most_pushes(overlap: int) -> int:
    """Returns the most pushes that a learner works on. Each may hold a copy of an earlier step."""
    return 2 * overlap + 2

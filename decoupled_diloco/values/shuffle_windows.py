"""The runs of positions in which a shuffle by blocks reads the same blocks.

Learners shuffle within these windows, and the leader keeps each learner in a window of its own.
Stored runs depend on the borders, so they never change.
"""


def find_short_window(length: int, window_size: int) -> range:
    """Returns the positions that full windows leave over, which may be none.

    They mix fewer blocks, and perhaps only one. They therefore lie in the middle of the epoch, so
    that a run neither begins nor ends on them.
    """
    num_full, num_left = divmod(length, window_size)
    start = (num_full + 1) // 2 * window_size
    return range(start, start + num_left)


def find_window(position: int, length: int, window_size: int) -> range:
    """Returns the window around a position, in an epoch of ``length`` samples."""
    short = find_short_window(length, window_size)
    if position in short:
        return short
    origin = 0 if position < short.start else short.stop
    start = position - (position - origin) % window_size
    return range(start, start + window_size)

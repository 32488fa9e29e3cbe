"""Caches the work on a run's description, which takes seconds for 100,000 tensors.

JSON is encoded and decoded without releasing the GIL. On a slow machine that can break a connection
to a shard, and the next connection would break in the same way.
"""

from collections.abc import Callable


def remembering_last[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Caches the last call, even with unhashable arguments. Do not mutate them or the result."""
    last: list[tuple[object, T]] = []

    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        for known, result in last:
            if known == (args, kwargs):
                return result
        result = function(*args, **kwargs)
        last[:] = [((args, kwargs), result)]
        return result

    return call

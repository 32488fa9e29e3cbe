"""Lets the same merge run on a whole fragment, and on the range of a shard.

Only norms need data from outside a range. A computation that needs one is therefore a generator: it
yields a `Sum`, and is sent the norms of that sum's units over the whole fragment.
"""

from collections.abc import Generator

from decoupled_diloco.kernels import Doubles, Sum

type Measuring[T] = Generator[Sum, Doubles, T]


def measured[T](result: T | Measuring[T]) -> Measuring[T]:
    """Completes the call of a hook, which is a generator only if it needs norms."""
    return (yield from result) if isinstance(result, Generator) else result


def locally[T](computation: Measuring[T]) -> T:
    """Runs a computation on whole fragments, and returns its result."""
    try:
        wanted = next(computation)
        while True:
            wanted = computation.send(wanted.norms())
    except StopIteration as end:
        result: T = end.value
        return result

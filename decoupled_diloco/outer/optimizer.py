"""The class from which every outer optimizer derives. See docs/outer-optimizers.md."""

import math
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import ClassVar, NamedTuple

from decoupled_diloco.errors import invalid
from decoupled_diloco.kernels import Doubles, Floats, Sum, Units, Vector
from decoupled_diloco.layout import Piece
from decoupled_diloco.outer.state import MAX_EXTRA, FragmentState, are_extra_names
from decoupled_diloco.outer_registry import load_optimizer
from decoupled_diloco.settings import RunSettings

type Measuring[T] = Generator[Sum, Doubles, T]
"""A computation that runs alike on a whole fragment, and on the range of a shard.

Only norms need data from outside a range. It therefore yields a `Sum`, and is sent the norms of
that sum's units over the whole fragment.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class OuterSettings:
    """Settings of the outer optimizer; constant over a run.

    Attributes:
        learning_rate: outer learning rate, finite and above 0.
        momentum: mu, in [0, 1); 0 is plain SGD.
        nesterov: look-ahead form of the momentum; without effect at ``momentum`` 0.
        heloco: the look-ahead is by a moving average, as in HeLoCo.

    Raises:
        UsageError: ``CONFIG_INVALID`` for a value out of range.
    """

    learning_rate: float
    momentum: float
    nesterov: bool
    heloco: bool = False

    @classmethod
    def of(cls, run: RunSettings) -> OuterSettings:
        """The outer optimizer that the settings of a run name."""
        return OuterOptimizer.named(run.outer_optimizer).settings(run)

    def __post_init__(self) -> None:
        if not (math.isfinite(self.learning_rate) and self.learning_rate > 0):
            raise invalid(
                f"outer learning rate is {self.learning_rate}; give a finite number above 0"
            )
        if not 0 <= self.momentum < 1:
            raise invalid(f"outer momentum is {self.momentum}; give a number from 0 to below 1")


class Push(NamedTuple):
    """An accepted outer gradient.

    Attributes:
        vector: its n elements against the newest published copy, perhaps in wire format.
            ``Sum(vector).dense()`` gives them as a new fp32 [n].
        weight: its weight in the merge, finite and not negative.
        age: the merges of its fragment that its base has missed.
    """

    vector: Vector
    weight: float
    age: int


class Moments(NamedTuple):
    """The result of `OuterOptimizer.step`. Every vector is fp32 [n].

    Attributes:
        direction: the parameters move by ``-learning_rate * direction``.
        momentum: the next momentum.
        extra: the next value of every vector in `OuterOptimizer.extra_state`.
    """

    direction: Floats
    momentum: Floats
    extra: Mapping[str, Floats] = MappingProxyType({})


class OuterOptimizer:
    """SGD with Nesterov momentum, which a subclass changes by its hooks and attributes.

    A round calls `push` for each contribution, `merged` on their merge, `matrix` on each matrix of
    that, and then `numbers` and `step`. The log holds the merged gradient and the numbers, and
    standbys, restarts and exports repeat only `step`. An object must therefore keep nothing from
    one round to the next.

    A shard's vectors are a range of the fragment, made of whole slabs. A hook that needs norms is
    written as a generator: ``norms = yield Sum(vector, units=self.tensors)`` gives the norm of each
    piece over all shards. Every shard must yield the same sums.

    Args:
        run: the settings of the run.
        pieces: the tensors, or parts of tensors, that lie one after the other in the fragment.
        start: the first element of the range that this object works on.
        stop: the end of that range.

    Attributes:
        tensors: the pieces as the units of a `Sum` over the range.
    """

    defaults: ClassVar[Mapping[str, float]] = {}
    """Its defaults for settings that flags and files leave out, such as ``outer_learning_rate``."""
    extra_state: ClassVar[tuple[str, ...]] = ()
    """The names of the fp32 vectors that `step` keeps beside the momentum."""
    vocabulary_warm_up: ClassVar[int] = 0
    """The first merges, in which `merged` sees the embeddings as vectors. `matrix` then sees
    neither the embeddings nor the output layer."""
    spares_lookup_tables: ClassVar[bool] = False
    """Whether `matrix` never sees the embeddings, except one that is also the output layer."""
    band_side: ClassVar[int | None] = None
    """If set, `matrix` sees a matrix in bands, whose shorter side is at most this long. Shards can
    divide bands more evenly than matrices."""
    matrix_is_thread_safe: ClassVar[bool] = False
    """Whether a process with threads may call `matrix` for several matrices at once."""
    work_vectors: ClassVar[int] = 1
    """For the planner: the fp32 copies of a fragment that its hooks make in a round."""
    cpu_ns: ClassVar[float] = 0.0
    """For the planner: its CPU time per parameter beyond Nesterov, as in `make bench-outer`."""

    def __init_subclass__(cls) -> None:
        if not are_extra_names(cls.extra_state):
            raise ValueError(f"extra_state must be up to {MAX_EXTRA} new identifiers, in a tuple")

    def __init__(self, run: RunSettings, pieces: Sequence[Piece], start: int, stop: int) -> None:
        self.run = run
        self.pieces = pieces
        self.start = start
        self.stop = stop
        self.tensors = Units([x.num_elements for x in pieces]).within(start, stop)

    @staticmethod
    def named(name: str) -> type[OuterOptimizer]:
        """Returns the class that is registered under a name. Raises `MissingOptimizerError`."""
        found: type[OuterOptimizer] = load_optimizer(name)
        return found

    @classmethod
    def check(cls, run: RunSettings) -> None:
        """Raises ``UsageError`` for settings that do not suit it."""

    @classmethod
    def settings(cls, run: RunSettings) -> OuterSettings:
        """Returns the learning rate and momentum of its steps."""
        rate = run.outer_learning_rate
        return OuterSettings(learning_rate=rate, momentum=run.outer_momentum, nesterov=True)

    def push(self, push: Push, momentum: Floats) -> Push | Measuring[Push]:
        """Returns what is merged in place of a push. It must not write to its arguments."""
        return push

    def merged(self, gradient: Sum) -> Sum | Measuring[Sum]:
        """Returns what is logged in place of the merged gradient, which is damped already."""
        return gradient

    def matrix(self, gradient: Floats) -> None:
        """Changes one whole matrix of the merged gradient, fp32 [rows, columns], in place.

        Shards exchange the parts of a matrix that lies across their ranges. The log holds the
        result, so only a replay needs the same bits again. Products of BLAS, as in
        `decoupled_diloco.kernels.linalg`, give them on the same kind of processor.
        """

    @classmethod
    def matrix_ns(cls, width: int) -> float:
        """For the planner: the CPU time of `matrix` per element, at a shorter side of ``width``."""
        return 0.0

    def numbers(self, count: int, pushes: Sequence[tuple[float, int]]) -> Mapping[str, float]:
        """Returns a few finite numbers for `step`, such as a bias correction.

        They are logged, so they may come from functions whose last bits differ between machines.

        Args:
            count: the number of this merge of the fragment, from 1.
            pushes: the weight and the age with which each push arrived.
        """
        return {}

    @classmethod
    def step(
        cls,
        state: FragmentState,
        gradient: Floats,
        settings: OuterSettings,
        numbers: Mapping[str, float],
    ) -> Moments | None:
        """Returns the direction of the step and the next state, or None to leave out the round.

        Without this hook, a fused kernel takes the step of `OuterStep.apply`. The result must have
        the same bits on every machine and for every range. Work element by element, and use only
        ``+ - * /``, square roots and comparisons. A result that is not finite skips the round.

        Args:
            state: the fragment's state, read-only. Its ``extra`` is empty at first, and after a
                rollback or a change of optimizer. All vectors are zero for a layer that was frozen.
            gradient: the logged gradient, fp32 [n], which the hook may overwrite.
            settings: the result of `settings`.
            numbers: the result of `numbers`.
        """
        raise NotImplementedError

    @classmethod
    def has_step(cls) -> bool:
        """Whether it overrides `step`."""
        return next(x for x in cls.__mro__ if "step" in vars(x)) is not OuterOptimizer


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

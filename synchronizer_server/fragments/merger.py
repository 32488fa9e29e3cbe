"""Turns the pushes of a round into a log entry, the fragment's next state and its update.

Everything here runs on the tensor runner, one job at a time in the order of the core's effects.
That order is the order of the fp32 sums.
"""

import logging
import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import numpy as np

from decoupled_diloco import memory
from decoupled_diloco.codecs import Codec, Payload, codec_in_force, get_codec
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import Coded, Doubles, Floats, Format, Kind, Sum, Term, Units, Vector
from decoupled_diloco.layout import Layout, Role, Share
from decoupled_diloco.outer import FragmentState, OuterOptimizer, OuterSettings, OuterStep, Push
from decoupled_diloco.outer.matrices import MatrixWork, lookup_tables, matrices_in, of_vocabulary
from decoupled_diloco.outer.optimizer import Measuring, locally, measured
from decoupled_diloco.outer.step import Rule
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.fragment_files import LogEntry, checksum_of
from decoupled_diloco.values.versions import DIGEST_BYTES, Version
from synchronizer_server.fragments.updates import FULL_CODEC, Update
from synchronizer_server.merge.accumulate import (
    Accumulator,
    Granularity,
    MergeMethod,
    Summands,
    sum_of,
    units_of,
)
from synchronizer_server.merge.samples import coded_sample_of, sample_of

logger = logging.getLogger(__name__)

SMALL_ELEMENTS: Final = 1 << 16
"""On a fragment up to this size, a push costs less in the kernels than in the interpreter."""

_PUSHES_PER_BATCH: Final = 8
"""Small pushes are added in batches, because the code drops out of the CPU cache between pushes."""

_DIVERGED: Final = (
    "round %d changes nothing: the outer step would publish NaN or infinity; the run has diverged: "
    "lower the outer learning rate and resume from the last good round"
)

MAX_NORM: Final = 1e24
"""Norm above which nothing is accepted, bound or not: fp32 sums of such vectors may overflow."""


class ValidatedGradient(NamedTuple):
    """A validated outer gradient.

    Attributes:
        vector: its n elements, still in wire format.
        norms: the norms of its units, fp64 [units]; None if they are not known.
        sample: see `sample_of`; None if it was not taken.
    """

    vector: Vector
    norms: Doubles | None = None
    sample: Vector | None = None


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Merged:
    """Result of a round that is not published yet.

    Attributes:
        state: the fragment's new state.
        update: the update for watchers.
        entry: the step from the previous state; None for a rollback, and for the round that stops a
            frozen piece. The state is then stored and sent whole. Later steps need no special case
            to leave the piece unchanged, so every release can replay them.
        is_skipped: whether the step was skipped, because it would have produced NaN or infinity.
    """

    state: FragmentState
    update: Update
    entry: LogEntry | None = None
    is_skipped: bool = False


def log_codec(codec_up: str) -> Codec:
    """Returns the codec of merged gradients, which is at least as exact as the pushes' codec."""
    kind, block = get_codec(codec_in_force(codec_up)).format
    if kind.bits <= 4:
        return Codec(Format(Kind.INT8, block))
    return Codec(Format(Kind.FP32 if kind is Kind.FP32 else Kind.BF16))


def difference(published: Floats, older: Floats) -> Floats:
    """Returns the shift for `Merger.add` from two published copies, fp32 [n]."""
    return Sum(published, Term(older, -1.0)).dense()


def shift_to(
    published: Floats,
    read_base: Callable[[], FragmentState],
    read_update: Callable[[], Vector] | None,
) -> Vector | None:
    """Returns the shift for `Merger.add`, or None if its files are damaged. It blocks.

    Args:
        published: the published copy, fp32 [n].
        read_base: rebuilds the push's base.
        read_update: returns the update from that base, if that `is_previous`. It must then be
            used, because subtracting the two copies would round differently.
    """
    try:
        return read_update() if read_update else difference(published, read_base().published)
    except DilocoError as error:
        # Do not fail: the push is accepted, and this process may hold the run's only intact copy.
        logger.error("a push is merged without being rebased: %s", error)
        return None


def merges_between(earlier_step: int, global_step: int, num_fragments: int) -> int:
    """Counts the merges of the fragment of round ``global_step`` since an earlier global step.

    With the step of a push's base, that is the age of the push.
    """
    return max(global_step - earlier_step - 1, 0) // num_fragments


def _cleared(gradient: Floats | Sum, regions: list[slice]) -> Floats:
    """Zeroes frozen pieces, in which error feedback and rebasing may have left values."""
    cleared = gradient.dense() if isinstance(gradient, Sum) else gradient.copy()
    for region in regions:
        cleared[region] = 0
    return cleared


@dataclass(eq=False)
class Merger:
    """Sums and merges the rounds of one layout. It holds no fragment states.

    Attributes:
        layout: the run's layout.
        settings: settings of the run.
        term: term of leadership, part of every new version.
        share: on a shard, its ranges, which stand in for the fragments. Sums must then use the
            methods that return `Measuring`, and a digest covers only one range.
        warms_up: False to ignore `OuterOptimizer.vocabulary_warm_up`, as before release 0.4.0.
        optimizer: stands in for the class that the settings name.
    """

    layout: Layout
    settings: RunSettings
    term: int
    share: Share | None = None
    warms_up: bool = True
    optimizer: type[OuterOptimizer] | None = None

    def __post_init__(self) -> None:
        self._lookup_tables = lookup_tables(self.layout)
        self._outer = OuterSettings.of(self.settings)
        self._units: dict[int, tuple[Units, MergeMethod]] = {}
        self._optimizers: dict[int, OuterOptimizer] = {}
        self._sums: dict[int, tuple[OuterOptimizer, Accumulator]] = {}
        self._pushes: dict[int, list[tuple[float, int]]] = {}
        self._batches: dict[int, list[Measuring[None]]] = {}

    def decode(
        self, codec: str, payload: Payload, fragment: int
    ) -> tuple[ValidatedGradient, float]:
        """Validates an outer gradient. Changes no state.

        Returns:
            The input for `add`, which references ``payload``, and the L2 norm.

        Raises:
            DilocoError: the outer gradient cannot be merged.
        """
        vector, squares = self.measure(codec, payload, fragment)
        norms = self.norms(fragment, squares)
        return ValidatedGradient(vector, norms, coded_sample_of(vector)), self.check(norms)

    def measure(self, codec: str, payload: Payload, fragment: int) -> tuple[Coded, Doubles]:
        """Returns the vector in a payload and its `Sum.squares`. Raises as `Codec.view`."""
        vector = get_codec(codec).view(payload, self.num_elements(fragment))
        return vector, self.squares(vector, fragment)

    def squares(self, vector: Vector, fragment: int) -> Doubles:
        """Returns the `Sum.squares` of a push, or of this shard's range of it."""
        return Sum(vector, units=self._units_and_method(fragment)[0]).squares()

    def sample(self, vector: Coded, fragment: int) -> bytes:
        """Returns `sample_of` a push, or of this shard's range of it."""
        size = self.layout.fragments[fragment].num_elements
        return sample_of(vector, self._bounds(fragment)[0], size)

    def norms(self, fragment: int, squares: Doubles) -> Doubles:
        """Returns the norms of a push's units from the squares of the whole push."""
        return self._units_and_method(fragment)[0].norms(squares)

    def norms_from(self, fragment: int, squares: bytes) -> Doubles:
        """Like `norms`, for the squares in a message. Raises DilocoError MALFORMED."""
        return norms_of(self._units_and_method(fragment)[0], squares)

    def check(self, norms: Doubles) -> float:
        """Returns the L2 norm of a push from its units' norms. Raises as `check_norm`."""
        return check_norm(math.hypot(*norms.tolist()), self.settings.max_outer_gradient_norm)

    def num_elements(self, fragment: int) -> int:
        """Returns the length of the vectors of a fragment."""
        start, stop = self._bounds(fragment)
        return stop - start

    def decode_seed(self, payload: Payload, fragment: int) -> Floats:
        """Validates a payload in `FULL_CODEC`, and returns it as fp32 [n] without a copy.

        Raises:
            DilocoError: the payload is invalid.
        """
        vector = get_codec(FULL_CODEC).view(payload, self.num_elements(fragment))
        check_norm(float(Sum(vector).norms()[0]), None)
        return np.require(np.frombuffer(payload, dtype=np.float32), requirements="A")

    def age_of(self, global_step: int, base_step: int) -> int:
        """Returns the merges that the base of a push to this round has missed."""
        return merges_between(base_step, global_step, self.layout.num_fragments)

    def add(
        self,
        global_step: int,
        fragment: int,
        staged: ValidatedGradient,
        weight: float,
        *,
        shift: Vector | None = None,
        momentum: Floats | None = None,
        age: int = 0,
    ) -> None:
        """Adds an accepted contribution to the sum of its round.

        Args:
            global_step: its round.
            fragment: the round's fragment.
            staged: the outer gradient, ``base - local``.
            weight: its weight.
            shift: ``published - base``, if its base is not the newest published copy. That is the
                newest update where the base is one version old, and otherwise their `difference`.
            momentum: the fragment's momentum, fp32 [n], for `OuterOptimizer.push`; zero by default.
            age: see `age_of`.
        """
        addition = self.add_collectively(
            global_step, fragment, staged, weight, shift=shift, momentum=momentum, age=age
        )
        batch = self._batches.setdefault(global_step, [])
        batch.append(addition)
        if len(staged.vector) > SMALL_ELEMENTS or len(batch) == _PUSHES_PER_BATCH:
            self._add_batch(global_step)

    def _add_batch(self, global_step: int) -> None:
        for addition in self._batches.pop(global_step, ()):
            locally(addition)

    def add_collectively(
        self,
        global_step: int,
        fragment: int,
        staged: ValidatedGradient,
        weight: float,
        *,
        shift: Vector | None,
        momentum: Floats | None,
        age: int = 0,
    ) -> Measuring[None]:
        """Computes `add`."""
        units, method = self._units_and_method(fragment)
        if shift is not None:
            staged = ValidatedGradient(Sum(staged.vector, shift).dense())
        optimizer = self._optimizer(fragment)
        vector = staged.vector
        momentum = memory.zeros(len(vector), np.float32) if momentum is None else momentum.view()
        momentum.flags.writeable = False
        push = yield from measured(optimizer.push(Push(vector, weight, age), momentum))
        norms = staged.norms if push.vector is vector else None
        if norms is None and method is not MergeMethod.AVERAGE:
            norms = yield Sum(push.vector, units=units)
        self._pushes.setdefault(global_step, []).append((weight, age))
        self._accumulator(global_step, fragment).add(push.vector, push.weight, norms)

    def can_sum(self, fragment: int) -> bool:
        """Whether a site's sum may replace its pushes, since the optimizer has no `push` hook."""
        return type(self._optimizer(fragment)).push is OuterOptimizer.push

    def site_sum(
        self,
        fragment: int,
        vectors: Sequence[Vector],
        weights: Sequence[float],
        norms: Sequence[Doubles],
    ) -> Sum:
        """Returns `sum_of` pushes on the newest base, or of this shard's range of them."""
        return sum_of(vectors, weights, norms, *self._units_and_method(fragment))

    def add_site_sum(
        self, global_step: int, fragment: int, vector: Vector, summands: Summands
    ) -> None:
        """Like `add`, for a `site_sum` that has been rounded to a codec."""
        self._add_batch(global_step)
        weights = summands.weights
        self._pushes.setdefault(global_step, []).extend((weight, 0) for weight in weights)
        total = self._accumulator(global_step, fragment)
        total.add(vector, summands.weight, summands.norms, weights)

    def _accumulator(self, global_step: int, fragment: int) -> Accumulator:
        if global_step not in self._sums:
            total = Accumulator(*self._units_and_method(fragment))
            self._sums[global_step] = self._optimizer_in(global_step, fragment), total
        return self._sums[global_step][1]

    def take_sum(
        self, global_step: int, damping: float = 1.0, *, skips_flattening: bool = False
    ) -> Sum:
        """Removes the sum of a round, damps it, and passes it through the optimizer's hooks.

        With ``skips_flattening``, the hook `OuterOptimizer.matrix` is left out.
        """
        gradient, work = locally(self.take_sum_collectively(global_step, damping))
        if work is None or skips_flattening:
            return gradient
        work.apply(vector := gradient.dense())
        return Sum(vector)

    def take_sum_collectively(
        self, global_step: int, damping: float
    ) -> Measuring[tuple[Sum, MatrixWork | None]]:
        """Computes `take_sum`, but leaves any work on whole matrices to the caller."""
        self._add_batch(global_step)
        optimizer, total = self._sums.pop(global_step)
        gradient = yield from total.summing(damping)
        gradient = yield from measured(optimizer.merged(gradient))
        if type(optimizer).matrix is OuterOptimizer.matrix:
            return gradient, None
        spared = self._lookup_tables if optimizer.spares_lookup_tables else set()
        if self._is_early(global_step, optimizer):
            spared = spared | of_vocabulary(self.layout)
        matrices = list(matrices_in(optimizer.pieces, spared))
        return gradient, MatrixWork(
            matrices, optimizer.matrix, optimizer.matrix_is_thread_safe, optimizer.band_side
        )

    def merge(
        self,
        global_step: int,
        fragment: int,
        base: Version,
        state: FragmentState,
        *,
        chosen: str = "",
        compress: bool = True,
        gradient: Floats | Sum | None = None,
        frozen: Collection[int] = (),
        on_gradient: Callable[[LogEntry], None] = lambda _: None,
    ) -> Merged:
        """Rounds the merged gradient to its log format, and computes the outer step from that.

        Args:
            global_step: the round.
            fragment: its fragment.
            base: the published version.
            state: the state of that version.
            chosen: the codec of the update if the setting is ``auto``.
            compress: see `Codec.pack`.
            gradient: the merged outer gradient; by default `take_sum`.
            frozen: indices of the pieces that keep their values, and lose momentum and residual.
            on_gradient: receives the log entry before the step, without the digest of its result.
        """
        logged = log_codec(self.settings.codec_up)
        down = get_codec(codec_in_force(self.settings.codec_down, chosen))
        gradient = self.take_sum(global_step) if gradient is None else gradient
        if regions := self._regions(fragment, frozen):
            gradient = _cleared(gradient, regions)
        step = OuterStep(
            gradient=logged.encode(gradient),
            gradient_codec=logged,
            optimizer=self._outer,
            update_codec=down,
            rule=self._take_rule(global_step, fragment),
        )
        unknown = Version(self.term, global_step, bytes(DIGEST_BYTES))
        checksum = checksum_of([step.gradient])
        on_gradient(entry := LogEntry(base=base, result=unknown, step=step, checksum=checksum))
        after, change, is_taken = step.apply(state)
        if not is_taken:
            logger.error(_DIVERGED, global_step)
        elif (stopped := after.stopped(state, regions)) is not after:
            return self._whole(global_step, fragment, stopped)
        result = Version(self.term, global_step, after.digest())
        size = len(after.published)
        update = Update(
            fragment=fragment,
            base=base,
            result=result,
            codec=down.name,
            num_elements=size,
            payload=down.pack(change, size, compress=compress),
        )
        update.digest()  # computed here, off the event loop
        entry = replace(entry, result=result)
        return Merged(state=after, update=update, entry=entry, is_skipped=not is_taken)

    def roll_back(self, global_step: int, fragment: int, copy: Floats) -> Merged:
        """Computes a rollback to ``copy``, fp32 [n], with zero residual and momentum."""
        return self._whole(global_step, fragment, FragmentState.seeded(copy))

    def _whole(self, global_step: int, fragment: int, state: FragmentState) -> Merged:
        version = Version(self.term, global_step, state.digest())
        return Merged(state=state, update=Update.full(fragment, version, state.published))

    def _regions(self, fragment: int, indices: Collection[int]) -> list[slice]:
        """Returns the slices that some pieces of a fragment occupy in its vectors."""
        if not indices:
            return []
        start, stop = self._bounds(fragment)
        sizes = (piece.num_elements for piece in self.layout.fragments[fragment].pieces)
        ends = (np.cumsum([0, *sizes]).clip(start, stop) - start).tolist()
        return [slice(*ends[i : i + 2]) for i in indices if i + 1 < len(ends)]

    def _units_and_method(self, fragment: int) -> tuple[Units, MergeMethod]:
        if fragment not in self._units:
            whole = self.layout.fragments[fragment]
            is_embedding = whole.role is Role.EMBEDDING
            method = MergeMethod.AVERAGE if is_embedding else MergeMethod(self.settings.merge)
            is_plain = method is MergeMethod.AVERAGE
            granularity = Granularity.FRAGMENT if is_plain else self.settings.granularity
            units = units_of(whole.pieces, Granularity(granularity))
            self._units[fragment] = units.within(*self._bounds(fragment)), method
        return self._units[fragment]

    def _optimizer(self, fragment: int) -> OuterOptimizer:
        if fragment not in self._optimizers:
            run = self.settings
            pieces = self.layout.fragments[fragment].pieces
            make = self.optimizer or OuterOptimizer.named(run.outer_optimizer)
            self._optimizers[fragment] = make(run, pieces, *self._bounds(fragment))
        return self._optimizers[fragment]

    def _optimizer_in(self, global_step: int, fragment: int) -> OuterOptimizer:
        """Returns the optimizer whose `merged` a round calls."""
        usual = self._optimizer(fragment)
        is_early = self._is_early(global_step, usual)
        if not is_early or self.layout.fragments[fragment].role is not Role.EMBEDDING:
            return usual
        pieces = [replace(x, shape=(x.num_elements,)) for x in usual.pieces]
        return type(usual)(self.settings, pieces, usual.start, usual.stop)

    def _is_early(self, global_step: int, optimizer: OuterOptimizer) -> bool:
        num_merges = merges_between(0, global_step, self.layout.num_fragments)
        return self.warms_up and num_merges < optimizer.vocabulary_warm_up

    def _take_rule(self, global_step: int, fragment: int) -> Rule | None:
        optimizer = self._optimizer(fragment)
        pushes = self._pushes.pop(global_step, [])
        if not optimizer.has_step():
            return None
        count = 1 + merges_between(0, global_step, self.layout.num_fragments)
        # A standby reads them as Python's floats, and NumPy's own would round differently.
        numbers = {name: float(x) for name, x in optimizer.numbers(count, pushes).items()}
        return Rule(optimizer=self.settings.outer_optimizer, numbers=numbers)

    def _bounds(self, fragment: int) -> tuple[int, int]:
        if self.share is None:
            return 0, self.layout.fragments[fragment].num_elements
        part = self.share.require_range(self.layout, fragment)
        return part.start, part.stop


def norms_of(units: Units, squares: bytes) -> Doubles:
    """Returns the norms of units from the squares in a message. Raises DilocoError MALFORMED."""
    try:
        return units.norms(np.frombuffer(squares))
    except ValueError:
        raise DilocoError(Reason.MALFORMED, "a message has the wrong number of squares") from None


def check_norm(norm: float, norm_bound: float | None) -> float:
    """Returns the L2 norm of an outer gradient, if that may be merged.

    Args:
        norm: the norm, which is finite if all elements are.
        norm_bound: largest norm that is accepted; None leaves only `MAX_NORM`.

    Raises:
        DilocoError: ``NON_FINITE`` for NaN or infinity, ``NORM_BOUND`` for a norm above the bound.
    """
    if not math.isfinite(norm):
        raise DilocoError(
            Reason.NON_FINITE,
            "outer gradient holds NaN or infinity and is not merged; the learner's parameters have "
            "diverged: look at its loss and inner learning rate",
        )
    bound = MAX_NORM if norm_bound is None else min(norm_bound, MAX_NORM)
    if norm > bound:
        raise DilocoError(
            Reason.NORM_BOUND,
            f"norm {norm:.6g} of the outer gradient is above the bound {bound:.6g} and is not "
            "merged; look at the learner's loss, or raise the bound if such norms are usual",
            norm=norm,
            bound=bound,
        )
    return norm

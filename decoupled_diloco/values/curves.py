"""A run's training loss and evaluations by global step, thinned to a bounded size."""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import reduce
from itertools import groupby
from typing import Final, NamedTuple

from decoupled_diloco.errors import invalid

MAX_NAMES: Final = 512
"""The most names of evaluations in one run."""
MAX_NAME_LENGTH: Final = 64
MAX_LOSSES: Final = 512
"""The most points of the training loss."""
MAX_GAPS: Final = 64
"""The most rounds without a finite training loss that are listed."""
MAX_EVALUATIONS: Final = 256
"""The most points of one name."""
MAX_POINTS: Final = 16_384
"""The most points of all names together, which every write and every full status carries."""


class Point(NamedTuple):
    """One value of a curve.

    Attributes:
        global_step: that of the evaluated copy, or of the last round in a mean.
        num_tokens: the tokens that the run had trained by then.
        value: NaN if it was not finite.
        num_rounds: the rounds of which a training loss is the mean.
    """

    global_step: int
    num_tokens: int
    value: float
    num_rounds: int = 1


Curve = tuple[Point, ...]
"""Points by ascending global step."""


class RunningMean:
    """The mean of a learner's losses between two readings, of which each alone is mostly noise."""

    def __init__(self) -> None:
        self._mean = 0.0
        self._count: int | None = None

    def add(self, loss: float) -> None:
        """Adds a loss. A sum of the largest floats would overflow, and so is avoided."""
        self._count = count = (self._count or 0) + 1
        self._mean = loss if count == 1 else self._mean * (1 - 1 / count) + loss / count

    def take(self) -> float | None:
        """Returns the mean and begins the next. It repeats without a new loss; None before any."""
        if self._count is None:
            return None
        self._count = 0
        return self._mean


@dataclass(frozen=True, slots=True, kw_only=True)
class Curves:
    """All curves of a run at one moment.

    Attributes:
        term: the term in which they were last changed.
        restored_term: the first term after the run's last restore of a snapshot; 0 without one.
        losses: the median over each round's contributors of their mean loss, where it was finite.
        gaps: the other rounds. They are kept apart, because one NaN would spoil a mean of many.
        evaluations: the figures of the published model, by name.
        chronicle: the file of the run's `Chronicle`, which travels with them; empty without one.
    """

    term: int = 0
    restored_term: int = 0
    losses: Curve = ()
    gaps: Curve = ()
    evaluations: Mapping[str, Curve] = field(default_factory=dict)
    chronicle: bytes = field(default=b"", repr=False)

    def __bool__(self) -> bool:
        return bool(self.losses or self.gaps or self.evaluations)

    @property
    def training(self) -> Curve:
        """The training loss with its gaps, as every view shows it."""
        return tuple(sorted((*self.losses, *self.gaps)))

    def with_loss(self, point: Point) -> Curves:
        """Adds the loss of the next round. Each point is the mean of equally many rounds."""
        if not math.isfinite(point.value):
            gaps = (*self.gaps, point._replace(value=math.nan))
            return replace(self, gaps=sampled(gaps, MAX_GAPS))
        losses = (*self.losses, point)
        if len(losses) > MAX_LOSSES:
            return replace(self, losses=averaged(losses, MAX_LOSSES))
        return replace(self, losses=losses[:-2] + _means(losses[-2:], _width(losses, MAX_LOSSES)))

    def with_ending(self, ending: Curve) -> Curves:
        """Replaces the end of the training loss by a newer one, whose means may reach back.

        No round is lost. If a mean spans a round without a loss, some may count twice in it.
        """
        known = max((x.global_step for x in self.training), default=-1)
        if not ending or known >= ending[-1].global_step:
            return self
        losses = _until(self.losses, min(x.global_step - x.num_rounds for x in ending))
        gaps = _until(self.gaps, ending[0].global_step - 1)
        return reduce(Curves.with_loss, ending, replace(self, losses=losses, gaps=gaps))

    def with_evaluation(self, step: int, num_tokens: int, values: Mapping[str, float]) -> Curves:
        """Adds figures. A curve's past never changes, so it ignores a step before its newest.

        Names beyond `MAX_NAMES` are left out. Short ones come first, as ``loss`` does before the
        parts of a suite.

        Raises:
            UsageError: as `check_names`.
        """
        check_names(values)
        evaluations = dict(self.evaluations)
        new = sorted(values.keys() - evaluations.keys(), key=lambda name: (len(name), name))
        dropped = set(new[MAX_NAMES - len(evaluations) :])
        for name, value in sorted(values.items()):
            curve = evaluations.get(name, ())
            if name not in dropped and (not curve or curve[-1].global_step <= step):
                point = Point(step, num_tokens, value if math.isfinite(value) else math.nan)
                evaluations[name] = (*_until(curve, step - 1), point)
        return replace(self, evaluations=evaluations).thin_out(MAX_EVALUATIONS, MAX_POINTS)

    def thin_out(self, per_name: int, total: int) -> Curves:
        """Keeps at most so many points of each evaluation, and of all together."""
        most = min(per_name, total // max(len(self.evaluations), 1))
        thin = {name: sampled(curve, most) for name, curve in self.evaluations.items()}
        return replace(self, evaluations=thin)

    def until(self, global_step: int) -> Curves:
        """Cuts off the points after a global step."""
        cut = {name: _until(curve, global_step) for name, curve in self.evaluations.items()}
        evaluations = {name: curve for name, curve in cut.items() if curve}
        losses, gaps = _until(self.losses, global_step), _until(self.gaps, global_step)
        return replace(self, losses=losses, gaps=gaps, evaluations=evaluations)


def check_names(names: Collection[object]) -> None:
    """Validates the names of a run's evaluations.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    for name in names:
        is_text = isinstance(name, str) and name.strip() and name.isprintable()
        if not is_text or len(str(name)) > MAX_NAME_LENGTH:
            raise invalid(
                f"{ascii(name)[: 2 * MAX_NAME_LENGTH]} cannot name an evaluation; use 1 to "
                f"{MAX_NAME_LENGTH} printable characters"
            )


def rank_name(name: str) -> tuple[int, int]:
    """Returns the key by which views sort evaluations: losses, then totals, then their parts."""
    return (0, len(name)) if "loss" in name.lower() else (1, name.count("/"))


def averaged(curve: Curve, most: int) -> Curve:
    """Joins neighbouring points into their mean, so that at most ``most`` remain."""
    return curve if len(curve) <= most else _means(curve, _width(curve, most))


def sampled(curve: Curve, most: int) -> Curve:
    """Keeps at most ``most`` of the points, evenly spaced, with the first and the newest."""
    if len(curve) <= most:
        return curve
    width = _width(curve, most - 1)
    firsts = (next(points) for _, points in groupby(curve[:-1], lambda x: x.global_step // width))
    return (*firsts, curve[-1])


def _width(curve: Curve, most: int) -> int:
    """Returns the power of two whose multiples cut a curve's steps into at most ``most`` parts."""
    first = curve[0].global_step
    last = curve[-1].global_step
    width = 1
    while last // width - first // width >= most:
        width *= 2
    return width


def _means(curve: Curve, width: int) -> Curve:
    return tuple(_mean(list(x)) for _, x in groupby(curve, lambda x: x.global_step // width))


def _mean(points: list[Point]) -> Point:
    num_rounds = sum(x.num_rounds for x in points)
    values = [x.value for x in points]
    mean = sum(x.value * (x.num_rounds / num_rounds) for x in points)
    # Rounding could carry the mean of the largest floats to infinity.
    return points[-1]._replace(
        value=min(max(mean, min(values)), max(values)), num_rounds=num_rounds
    )


def _until(curve: Curve, global_step: int) -> Curve:
    return tuple(point for point in curve if point.global_step <= global_step)

"""Judges each learner against the peers that are merged in the same rounds.

A site with other data can oppose its peers as much as one with wrong labels, and can have as high a
loss. Either sign alone therefore only sets a learner apart. It is harmful if its pushes work
against its peers while it learns nothing itself. See docs/operations.md#how-learners-are-judged.

Harm is judged from levels, which do not depend on a loss's scale; see `scales`. The raw reported
loss can only count in a learner's favor.
"""

import math
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import fmean, median, median_low
from typing import Final, NamedTuple

from decoupled_diloco.recipes import AUTO_RECIPE, CLASSIC, FAST, FINETUNE

_MIN_PERIOD: Final = 5
_REMEMBERED_PERIODS: Final = 16
_ERRORS_TO_OPPOSE: Final = 3.0
_ERRORS_TO_DIFFER: Final = 4.0
"""Standard errors. This test is stricter, because every learner takes it in every period."""

_REMEMBERED_SHORTFALLS: Final = 32
_FEW_CHANGES: Final = 8
_MIN_CHANGES: Final = 24
_MAX_LUCK: Final = 0.08
"""Chance moves a period's cosine by about 0.07 with batches of only 64 tokens. More is a trend."""

_MIN_COSINE: Final = 0.02
_MIN_LOSS_GAP: Final = 0.1
_MIN_LEVEL_GAP: Final = 0.01

_AGREEMENT_SHARE: Final = 0.5
_DISTANCE_FACTOR: Final = 1.25
"""A new run first learns how frequent each token is, which even wrong labels teach. All pushes then
agree well, and a wrong one stands out only by its distance, 1 - cosine."""

_LOSS_FACTOR: Final = 2.0
_SIZE_FACTOR: Final = 3.0
_HARMFUL_SIZE_FACTOR: Final = 10.0
"""A site with its own language keeps pushing about three times as far as its peers."""

_PEER_RISE: Final = {CLASSIC: 0.1, FINETUNE: 0.1, FAST: 0.05, AUTO_RECIPE: 0.05}
"""By recipe, the rise of the peers' loss that shows harm. Under `FAST`, pushes that cost the shared
model 15 % raise the loss of the peers' own copies by less than 10 %."""

_PROGRESS: Final = 0.03
"""A learner whose loss falls by this share in one period is learning."""

_GUESSING_SHARE: Final = 0.95
"""Vocabularies are padded, so a model that guesses does a little better than their size says."""

_UNTRAINED_LEVEL: Final = 0.85
"""A run begins at level 1, with random weights, which do somewhat worse than guessing."""

_LOSS_FACTOR_WITHOUT_VOCABULARY: Final = 10.0

_BATCH_FACTOR: Final = 1.5
"""A sum follows the batch, so a scale is measured again once that has changed by this factor."""

_LIMIT: Final = 1e30

# Makes the learners' losses comparable, whether their scripts record a mean, a sum or a part.
#
# A loss divided by its learner's *scale* is a *level*. A process begins with the fleet's weights,
# so its first loss is assumed to be at the fleet's level, which is 1 when the leader begins.
# Multiplying all losses of a learner by a constant therefore changes no level.


@dataclass(slots=True)
class _Scale:
    value: float
    tokens_per_step: float = 0.0


class LossScales:
    """The scale of each learner's losses."""

    def __init__(self) -> None:
        self._fleet_level = 1.0
        self._scales: dict[str, _Scale] = {}

    def of(self, learner_id: str) -> float:
        """The learner's scale; NaN until it has reported a positive loss."""
        scale = self._scales.get(learner_id)
        return math.nan if scale is None else scale.value

    def on_loss(self, learner_id: str, loss: float) -> None:
        """Records a loss. The first positive one sets the learner's scale."""
        if learner_id not in self._scales and _is_usable(loss):
            self._scales[learner_id] = _Scale(loss / self._fleet_level)

    def on_push(self, learner_id: str, tokens_per_step: float) -> None:
        """Records a merged push's mean batch size. A large change resets the learner's scale."""
        if (scale := self._scales.get(learner_id)) is None or not tokens_per_step:
            return
        scale.tokens_per_step = scale.tokens_per_step or tokens_per_step
        if not 1 / _BATCH_FACTOR < tokens_per_step / scale.tokens_per_step < _BATCH_FACTOR:
            self.forget(learner_id)

    def on_round(self, levels: Sequence[float]) -> None:
        """Sets the fleet's level to the median level of a round's contributors."""
        if usable := list(filter(_is_usable, levels)):
            self._fleet_level = median_low(usable)

    def forget(self, learner_id: str) -> None:
        """Lets the learner's next loss set its scale."""
        self._scales.pop(learner_id, None)


def _is_usable(value: float) -> bool:
    """Whether it is positive, and quotients of such values neither overflow nor vanish."""
    return 1 / _LIMIT < value < _LIMIT


class Bearing(NamedTuple):
    """The length and direction of a push, compared with the other pushes of its round.

    Attributes:
        norm: the L2 norm of its sample.
        agreement: its mean cosine with the other pushes.
        peer_agreement: their mean cosine with each other; 0 if there is only one.
    """

    norm: float
    agreement: float
    peer_agreement: float


class Push(NamedTuple):
    """A merged push, with its learner's recent loss, if that reports one, and the scale of it."""

    learner_id: str
    num_steps: int
    num_tokens: int
    loss: float | None
    bearing: Bearing
    scale: float = 1.0


class Verdict(NamedTuple):
    """The judgement of a learner's last two periods.

    Attributes:
        difference: what sets it apart; empty if nothing does.
        harm: the evidence that it harms its peers; empty without any.
        peer_loss: with `harm`, the loss of its peers, on its own scale.
        useless_loss: with `harm`, the loss from which a learner counts as having learned nothing.
    """

    difference: str = ""
    harm: str = ""
    peer_loss: float = 0.0
    useless_loss: float = math.inf


class _Comparison(NamedTuple):
    """One push beside its peers'. Unknown losses and levels are NaN, which fails every test.

    Attributes:
        agreement: see `Bearing`.
        expected: the agreement of a healthy learner with that many tokens.
        size: its norm divided by its peers' norm, after allowing for its number of steps.
    """

    agreement: float
    expected: float
    size: float
    loss: float
    peer_loss: float
    level: float
    peer_level: float

    def is_above(self, factor: float) -> bool:
        return _exceeds(self.level, self.peer_level, factor, _MIN_LEVEL_GAP)

    @property
    def shortfall(self) -> float:
        return self.expected - self.agreement

    @property
    def disagrees(self) -> bool:
        return self.agreement < _AGREEMENT_SHARE * self.expected

    @property
    def scale(self) -> float:
        return self.loss / self.level if self.level > 0 else math.nan

    @property
    def peer_scale(self) -> float:
        return self.peer_loss / self.peer_level if self.peer_level > 0 else math.nan


class _Shortfalls:
    """By period, how far a learner's agreement fell short of the expected one.

    The pushes of a period come from the same batches, so they are lucky or unlucky together, and
    their scatter understates the error of their mean. Only the changes between periods show it.
    """

    def __init__(self) -> None:
        self._means: deque[float] = deque(maxlen=_REMEMBERED_SHORTFALLS)
        self._expected: deque[float] = deque(maxlen=_REMEMBERED_SHORTFALLS)
        self._scatters: deque[float] = deque(maxlen=2)

    def add(self, pushes: Sequence[_Comparison]) -> None:
        shortfalls = [x.shortfall for x in pushes]
        self._means.append(fmean(shortfalls))
        self._expected.append(fmean([x.expected for x in pushes]))
        self._scatters.append(_deviation(shortfalls))

    def exceed_chance(self) -> bool:
        """Tests the last two periods, and longer stretches, over which a small gap adds up."""
        luck = self._measure_luck()
        for count in range(2, len(self._means) + 1):
            shortfall = fmean(list(self._means)[-count:])
            expected = fmean(list(self._expected)[-count:])
            # Over a long stretch, even the slight bias of a healthy learner would be significant.
            is_wide = count == 2 or shortfall > (1 - _AGREEMENT_SHARE) * expected
            if is_wide and shortfall > _ERRORS_TO_DIFFER * luck / math.sqrt(count):
                return True
        return False

    def _measure_luck(self) -> float:
        """Returns the standard error of one period, estimated without the last two periods."""
        means = list(self._means)[:-2]
        # Adjacent periods share batches, because the fragments take turns.
        changes = [abs(b - a) for a, b in zip(means, means[2:], strict=False)]
        # A few changes may all be small by chance, so they are widened, as in Student's t.
        count = max(len(changes), _FEW_CHANGES)
        changes = [x * count / (count - 2) for x in changes]
        # Until a leader has seen enough periods, one counts for no more than a single push.
        changes += [fmean(self._scatters)] * (_MIN_CHANGES - len(changes))
        return min(fmean(changes), _MAX_LUCK)


@dataclass(slots=True)
class _History:
    """A learner's pushes in this period and the one before, and summaries of earlier periods."""

    was_quarantined: bool = False
    num_pushes: int = 0
    current: list[_Comparison] = field(default_factory=list)
    previous: list[_Comparison] = field(default_factory=list)
    peer_levels: deque[float] = field(default_factory=lambda: deque(maxlen=_REMEMBERED_PERIODS))
    shortfalls: _Shortfalls = field(default_factory=_Shortfalls)


class PeerJudge:
    """Judges each learner once per period: one sync of its pushes, or several if they are short.

    Args:
        num_fragments: fragments of the layout, P.
        tolerance: the run's ``loss_tolerance``. With 0, no learner is harmful.
        vocabulary_size: rows of the model's largest embedding; 0 without one.
    """

    def __init__(
        self, num_fragments: int, tolerance: float, vocabulary_size: int, recipe: str = CLASSIC
    ) -> None:
        self._peer_rise = _PEER_RISE[recipe]
        self._period = num_fragments * math.ceil(_MIN_PERIOD / num_fragments)
        self._tolerance = tolerance
        self._vocabulary_size = vocabulary_size
        self._highest_level = 0.0
        self._histories: defaultdict[str, _History] = defaultdict(_History)

    def observe(self, names: Sequence[str], pushes: Sequence[Push]) -> dict[str, Verdict]:
        """Records a published round. Returns a verdict on each learner whose period it ends.

        Args:
            names: its contributors.
            pushes: their pushes that could be compared; none, or at least two.
        """
        for push, comparison in zip(pushes, _compare(pushes), strict=True):
            self._histories[push.learner_id].current.append(comparison)
        verdicts = {}
        for name in names:
            history = self._histories[name]
            history.num_pushes += 1
            if history.num_pushes % self._period == 0:
                verdicts[name] = self._end_period(history)
        return verdicts

    def begin_trial(self, learner_id: str, peer_level: float | None) -> None:
        """Drops the evidence on a learner. ``peer_level`` is what its peers reached without it."""
        history = self._histories[learner_id] = _History(was_quarantined=True)
        if peer_level is not None:
            history.peer_levels.append(peer_level)

    def _end_period(self, history: _History) -> Verdict:
        before = history.previous
        pushes = history.current
        history.previous = pushes if 2 * len(pushes) > self._period else []
        history.current = []
        if not history.previous:
            return Verdict()
        new = _medians(pushes)
        history.shortfalls.add(pushes)
        if not math.isnan(new.peer_level):
            history.peer_levels.append(new.peer_level)
            self._highest_level = max(self._highest_level, new.peer_level)
        if not before:
            return Verdict()
        evidence = _medians(before), new, before + pushes
        difference = _difference(*evidence, history.shortfalls)
        if harm := self._harm(*evidence, history):
            useless_loss = new.scale * self._useless_level(new)
            return Verdict(difference, harm, new.scale * new.peer_level, useless_loss)
        return Verdict(difference)

    def _harm(
        self, old: _Comparison, new: _Comparison, pushes: Sequence[_Comparison], history: _History
    ) -> str:
        if not self._tolerance or math.isnan(new.scale):
            return ""
        both = old, new
        is_high = all(x.is_above(1 + self._tolerance) for x in both)
        is_stuck = is_high and new.level >= (1 - _PROGRESS) * old.level
        peer_loss = new.scale * new.peer_level
        losses = f"its loss is {new.loss:.3g}, against {peer_loss:.3g} for its peers"
        if (
            is_stuck
            and all(x.level >= self._useless_level(x) for x in both)
            and _is_positive([-x.agreement for x in pushes], _ERRORS_TO_OPPOSE)
        ):
            cosine = fmean(x.agreement for x in pushes)
            return f"{losses}, and its pushes undo theirs (cosine {cosine:.2f})"
        lowest = min(history.peer_levels, default=math.nan)
        signs = is_stuck, _exceeds(new.peer_level, lowest, 1 + self._peer_rise, _MIN_LEVEL_GAP)
        # Such pushes did harm before, so one sign of it fails a trial.
        is_shown = any(signs) if history.was_quarantined else all(signs)
        if is_shown and all(x.size >= _HARMFUL_SIZE_FACTOR for x in both):
            return (
                f"{losses}. Its pushes are {new.size:.1f} times as long as theirs, and their loss "
                f"was {new.scale * lowest:.3g} before"
            )
        return ""

    def _useless_level(self, period: _Comparison) -> float:
        """The level of a model that guesses. Any data that can be learned brings it below that.

        The run may have begun with a trained model, and a site with easy data. A loss therefore
        also counts as useful if it beats guessing on the learner's or its peers' scale.
        """
        if self._vocabulary_size:
            level = max(_UNTRAINED_LEVEL, _LOSS_FACTOR * period.peer_level)
            loss = _GUESSING_SHARE * math.log(self._vocabulary_size)
        else:
            level = self._highest_level
            loss = _LOSS_FACTOR_WITHOUT_VOCABULARY * period.peer_loss
        return max([level, *(loss / x for x in (period.scale, period.peer_scale) if x > 0)])


def _compare(pushes: Sequence[Push]) -> list[_Comparison]:
    norms = sorted(x.bearing.norm for x in pushes)
    steps = sorted(x.num_steps for x in pushes)
    tokens = sorted(x.num_tokens for x in pushes)
    losses = _beside_peers([math.nan if x.loss is None else x.loss for x in pushes])
    levels = _beside_peers([math.nan if x.loss is None else x.loss / x.scale for x in pushes])
    comparisons = []
    for push, loss, level in zip(pushes, losses, levels, strict=True):
        norm, agreement, peer_agreement = push.bearing
        # A norm grows at least with the root of the steps, and at most with the steps.
        length = push.num_steps / _peer_value(steps, push.num_steps)
        size = norm / _peer_value(norms, norm) / max(length, math.sqrt(length))
        # A push of fewer tokens is noisier, and one of more tokens has gone further.
        peer_tokens = _peer_value(tokens, push.num_tokens)
        share = min(push.num_tokens, peer_tokens) / max(push.num_tokens, peer_tokens, 1)
        comparisons.append(_Comparison(agreement, peer_agreement * share, size, *loss, *level))
    return comparisons


def _beside_peers(values: Sequence[float]) -> list[tuple[float, float]]:
    """Pairs each value with its peers' median. Both are NaN if one is unknown."""
    known = sorted(filter(math.isfinite, values))
    return [
        (x, _peer_value(known, x)) if math.isfinite(x) and len(known) > 1 else (math.nan, math.nan)
        for x in values
    ]


def _peer_value(ordered: Sequence[float], own: float) -> float:
    """The median of sorted values without ``own``; of two middle values, the one nearer to it.

    One sick learner of three therefore sets neither of the others apart.
    """
    middle = len(ordered) // 2
    if len(ordered) % 2 == 0:
        return ordered[middle - 1] if own >= ordered[middle] else ordered[middle]
    if own != ordered[middle]:
        return ordered[middle]
    return min(ordered[middle - 1], ordered[middle + 1], key=lambda x: abs(x - own))


def _difference(
    old: _Comparison, new: _Comparison, pushes: Sequence[_Comparison], shortfalls: _Shortfalls
) -> str:
    both = (old, new)
    found = []
    if _are_apart([(x.loss, x.peer_loss) for x in both], _MIN_LOSS_GAP):
        losses = f"its loss is {new.loss:.3g}, and that of its peers {new.peer_loss:.3g}"
        if _are_apart([(x.level, x.peer_level) for x in both], _MIN_LEVEL_GAP):
            found.append(losses)
        elif all(x.agreement < _MIN_COSINE for x in both):
            # A process that is sick from its first step looks like one with another scale.
            found.append(f"{losses}, which may only mean that one script records a sum")
    if all(x.size >= _SIZE_FACTOR for x in both):
        found.append(f"its pushes are {new.size:.1f} times as long as its peers'")
    was_distant = 1 - old.agreement > _DISTANCE_FACTOR * (1 - old.expected)
    if (
        all(x.expected >= _MIN_COSINE for x in both)
        and (old.disagrees or was_distant)
        and new.disagrees
        and _is_positive([x.shortfall for x in pushes], _ERRORS_TO_DIFFER)
        and shortfalls.exceed_chance()
    ):
        found.append(
            f"its pushes point elsewhere than its peers' (cosine {new.agreement:.2f}, where "
            f"{new.expected:.2f} is usual)"
        )
    return "; ".join(found)


def _medians(pushes: Sequence[_Comparison]) -> _Comparison:
    known = ([x for x in column if not math.isnan(x)] for column in zip(*pushes, strict=True))
    return _Comparison(*(median(x or [math.nan]) for x in known))


def _are_apart(pairs: Sequence[tuple[float, float]], min_gap: float) -> bool:
    """Whether the same side of every pair is far above the other."""
    is_higher = all(_exceeds(own, other, _LOSS_FACTOR, min_gap) for own, other in pairs)
    return is_higher or all(_exceeds(other, own, _LOSS_FACTOR, min_gap) for own, other in pairs)


def _exceeds(value: float, other: float, factor: float, min_gap: float) -> bool:
    return other >= 0 and value > max(factor * other, other + min_gap)


def _is_positive(cosines: Sequence[float], num_errors: float) -> bool:
    """Whether their mean lies clearly above zero, given how much they scatter."""
    error = _deviation(cosines) / math.sqrt(len(cosines))
    return fmean(cosines) > max(_MIN_COSINE, num_errors * error)


def _deviation(values: Sequence[float]) -> float:
    """Like `statistics.stdev`, whose exact fractions are too slow for a leader."""
    mean = fmean(values)
    return math.sqrt(sum((x - mean) ** 2 for x in values) / (len(values) - 1))

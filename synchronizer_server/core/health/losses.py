"""Judges reported training losses: finds a learner that diverges, and a spike of the whole fleet.

One step's loss is noisy, so each learner's reports are cut into windows, and a window's median is
its *level*. Sites with different data have different levels, so a learner is first compared with
its own history. Its peers then decide whether a rise is the learner's or the fleet's.

A site that moves on to harder data diverges too, so this is only ever a warning. See `peers`.
"""

import itertools
import math
from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass
from statistics import median
from typing import Final

from decoupled_diloco.settings import RunSettings

DEFAULT_TOLERANCE: Final = RunSettings().loss_tolerance

SPIKE_TOLERANCE: Final = 0.2
"""The share of its usual level by which the loss of most learners must rise to be a spike."""

_MIN_RISE: Final = 0.1
"""Smaller rises never count. Near zero, a healthy loss changes by large factors."""

_MAX_LOSS: Final = 1e30
_MIN_WINDOW: Final = 8
_FIRST_WINDOW: Final = 4
"""The first window is short, so that a new leader sees a level from before its first merges."""

_HISTORY_WINDOWS: Final = 64
_RECENT_WINDOWS: Final = 8
_MIN_HISTORY_WINDOWS: Final = 6
_WINDOWS_TO_CONFIRM: Final = 2
_WINDOWS_TO_OUTLAST_SPIKE: Final = 16
"""If its peers' loss has risen too, a learner is to blame only if it stays far above them."""

_WINDOWS_TO_RELEASE: Final = 4
"""At least one sync interval, in which updates overwrite all that the learner trained wrongly."""

_RELEASE_SHARE: Final = 2 / 3
"""The share of the margin below which a loss counts as healthy again."""

_PEER_RISE_FACTOR: Final = 3.0
"""A spike of the fleet may hit one site this many times harder than another."""

_MAX_PEERS: Final = 32
"""Peers consulted about one learner. All of them would cost M^2 per window during a spike."""


@dataclass(frozen=True, slots=True)
class Spike:
    """A rise of most learners' losses, with the medians of their usual and current levels."""

    usual: float
    level: float


@dataclass(frozen=True, slots=True)
class _Window:
    """Consecutive reports of one learner.

    Attributes:
        began: the number of its first report, counted over the whole fleet.
        ended: the number of its last report.
        level: the median loss.
        usual: the learner's usual level before this window.
        step_noise: the typical change of the loss from one report to the next.
    """

    began: int
    ended: int
    level: float
    usual: float
    step_noise: float

    @property
    def rise(self) -> float:
        return self.level - self.usual


def _typical_change(values: Iterable[float]) -> float:
    """The median change between neighbours, which a trend or a single jump hardly affects."""
    return median([abs(b - a) for a, b in itertools.pairwise(values)] or [0.0])


def _ordinary_rise(levels: list[float]) -> float:
    """The rise from one window to the next that one in six reaches; 0 without enough history."""
    if len(levels) < _MIN_HISTORY_WINDOWS:
        return 0.0
    # The newest levels may be the beginning of the rise that is to be judged.
    rises = sorted(b - a for a, b in itertools.pairwise(levels[:-_WINDOWS_TO_CONFIRM]))
    return rises[len(rises) * 5 // 6]


class _History:
    """The losses of one learner."""

    def __init__(self) -> None:
        self.windows: deque[_Window] = deque(maxlen=_HISTORY_WINDOWS)
        self.usual_levels: deque[float] = deque(maxlen=_HISTORY_WINDOWS)
        self.noise_margin = _MIN_RISE
        self._changed_at = 0
        self.high_since = 0
        self.num_high = 0
        self.num_to_confirm = _WINDOWS_TO_CONFIRM
        self.num_healthy = 0
        self.divergence = ""
        self._losses: list[float] = []
        self._began = 0
        self._last_loss: float | None = None

    def add(self, loss: float, number: int, window_length: int) -> bool:
        """Adds the fleet's report of that number. Returns True if it completes a window."""
        if not self._losses:
            self._began = number
        self._losses.append(loss)
        if self._last_loss not in (None, loss):
            self._changed_at = number
        self._last_loss = loss
        if len(self._losses) < (window_length if self.windows else _FIRST_WINDOW):
            return False
        level = median(self._losses)
        step_noise = _typical_change(self._losses)
        self._losses.clear()
        levels = list(self.usual_levels) or [level]
        # The recent median follows a falling loss, and the long one exposes a creeping rise.
        usual = min(median(levels[-_RECENT_WINDOWS:]), median(levels))
        self.windows.append(_Window(self._began, number, level, usual, step_noise))
        if not self.divergence:  # or a wild loss would widen its own margin
            step_noise = median(x.step_noise for x in self.windows)
            self.noise_margin = max(4 * step_noise, 4 * _ordinary_rise(levels), _MIN_RISE)
        return True

    def margin(self, tolerance: float) -> float:
        """How far the newest level may lie above the usual one."""
        return max(tolerance * abs(self.windows[-1].usual), self.noise_margin)

    def has_risen(self) -> bool:
        """Whether the newest windows all lie high enough for a spike."""
        if len(self.windows) <= _WINDOWS_TO_CONFIRM:
            return False
        newest = [self.windows[-1 - i] for i in range(_WINDOWS_TO_CONFIRM)]
        return min(x.level for x in newest) - newest[-1].usual > self.margin(SPIKE_TOLERANCE)

    def has_news_since(self, number: int) -> bool:
        """Whether the newest window was measured after that report.

        Some trainers repeat a loss until they log the next one, so an unchanged loss may be old.
        """
        window = self.windows[-1]
        if window.step_noise or not self._changed_at:
            return window.began > number
        return window.began >= self._changed_at > number

    def highest_since(self, number: int) -> _Window:
        """The highest of the windows that ended after that report, or else the newest."""
        later = itertools.takewhile(lambda x: x.ended > number, reversed(self.windows))
        return max(later, key=lambda x: x.level, default=self.windows[-1])


class LossJudge:
    """Follows the losses of all learners. It needs no clock, only the order of the reports.

    Args:
        sync_interval: inner steps between two merges of a fragment, H.
        tolerance: the share of its usual level by which a learner's loss may rise alone. With 0,
            no learner diverges.
    """

    def __init__(self, sync_interval: int, tolerance: float = DEFAULT_TOLERANCE) -> None:
        self._window_length = max(math.ceil(sync_interval / _WINDOWS_TO_RELEASE), _MIN_WINDOW)
        self._tolerance = tolerance
        self._histories: dict[str, _History] = defaultdict(_History)
        self._training: dict[str, _History] = {}
        self._risen: set[str] = set()
        self._num_reports = 0

    def observe(self, learner_id: str, loss: float) -> None:
        """Records the finite loss of a learner's next report."""
        history = self._histories[learner_id]
        self._num_reports += 1
        bounded = min(max(loss, -_MAX_LOSS), _MAX_LOSS)
        if not history.add(bounded, self._num_reports, self._window_length):
            return
        self._training[learner_id] = history
        if history.divergence:
            self._review(history)
        else:
            self._judge(history)
        if history.has_risen() and not history.divergence:
            self._risen.add(learner_id)
        else:
            self._risen.discard(learner_id)

    def divergence(self, learner_id: str) -> str:
        """How the learner's loss has risen alone; empty while it has not."""
        history = self._histories.get(learner_id)
        return "" if history is None else history.divergence

    def spike(self) -> Spike | None:
        """The spike that most learners report now, if there is one. Diverged ones do not count."""
        if not self._risen:
            return None
        if 2 * len(self._risen) <= sum(not x.divergence for x in self._training.values()):
            return None
        risen = [self._training[x].windows for x in self._risen]
        usual = median(x[-_WINDOWS_TO_CONFIRM].usual for x in risen)
        return Spike(usual, median(x[-1].level for x in risen))

    def is_over(self, spike: Spike) -> bool:
        """Whether the fleet's loss is close to its level before that spike again."""
        levels = [x.windows[-1].level for x in self._training.values() if not x.divergence]
        margin = max(SPIKE_TOLERANCE * abs(spike.usual), _MIN_RISE) * _RELEASE_SHARE
        return bool(levels) and self.spike() is None and median(levels) <= spike.usual + margin

    def pause(self, learner_id: str) -> None:
        """Stops consulting a learner that does not train now. Its history is kept."""
        self._training.pop(learner_id, None)
        self._risen.discard(learner_id)

    def forget(self, learner_id: str) -> None:
        """Drops a learner's history, so that its next losses set its usual level."""
        self.pause(learner_id)
        self._histories.pop(learner_id, None)

    def _judge(self, history: _History) -> None:
        window = history.windows[-1]
        margin = history.margin(self._tolerance)
        can_judge = self._tolerance > 0 and len(history.usual_levels) >= _MIN_HISTORY_WINDOWS
        if not can_judge or window.rise <= margin:
            history.num_high = 0
            history.usual_levels.append(window.level)
            return
        if not history.num_high:
            history.high_since = window.ended
            history.num_to_confirm = _WINDOWS_TO_CONFIRM
        history.num_high += 1
        calm, num_alike, num_peers = self._consult_peers(history, margin)
        num_risen = sum(x.rise > max(self._tolerance * abs(x.usual), _MIN_RISE) for x in calm)
        if 2 * num_risen > num_peers:
            history.num_to_confirm = _WINDOWS_TO_OUTLAST_SPIKE
        if 2 * num_alike >= num_peers:
            history.usual_levels.append(window.level)
        elif 2 * len(calm) > num_peers and history.num_high >= history.num_to_confirm:
            history.num_healthy = 0
            history.divergence = (
                f"its loss rose from {window.usual:.3g} to {window.level:.3g}, while that of its "
                f"peers went from {median(x.usual for x in calm):.3g} to "
                f"{median(x.level for x in calm):.3g}"
            )

    def _review(self, history: _History) -> None:
        margin = history.margin(self._tolerance) * _RELEASE_SHARE
        _, num_alike, num_peers = self._consult_peers(history, margin)
        is_healthy = history.windows[-1].rise <= margin or 2 * num_alike > num_peers
        history.num_healthy = history.num_healthy + 1 if is_healthy else 0
        if history.num_healthy >= _WINDOWS_TO_RELEASE:
            history.divergence = ""
            history.num_high = 0

    def _consult_peers(self, history: _History, margin: float) -> tuple[list[_Window], int, int]:
        """Compares a learner's newest window with its peers' windows.

        Returns:
            The windows of the peers that stayed calm, the number of peers whose loss is as high
            or rose too, and the number consulted. A slow peer that has no window from after the
            rise is neither calm nor alike.
        """
        own = history.windows[-1]
        stride = math.ceil(len(self._training) / _MAX_PEERS)
        sample = itertools.islice(self._training.values(), 0, None, stride)
        peers = [x for x in sample if x is not history]
        calm = []
        num_alike = 0
        for peer in peers:
            theirs = peer.highest_since(own.began)
            # A loss that is a sum over several batches also rises that many times as far.
            scale = max(own.usual / theirs.usual, 1.0) if theirs.usual > _MIN_RISE else 1.0
            explained = _PEER_RISE_FACTOR * scale * max(theirs.rise, 0.0)
            if own.rise <= explained + margin or own.level <= theirs.level + margin:
                num_alike += not peer.divergence
            elif peer.has_news_since(history.high_since) and not peer.divergence:
                calm.append(theirs)
        return calm, num_alike, len(peers)

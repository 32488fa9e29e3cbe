"""A core whose remote learners share one link, in virtual time."""

from collections import Counter
from typing import NamedTuple

from synchronizer_server.core import effects as ef
from synchronizer_server.core import events as ev
from tests.support.core.script import Script, only, settings

STEP_S = 0.25
FRAGMENTS = 8
SYNC_S = FRAGMENTS * STEP_S
_TICKS_PER_STEP = 5


class Period(NamedTuple):
    """Rounds per inner step, and by learner the share of the rounds that it contributed to."""

    pace: float
    shares: dict[str, float]


class Site(Script):
    """Each letter of ``near`` and ``far`` is a learner. The near ones push in no time.

    Attributes:
        push_s: the time of one push that has the link to itself.
        stepping: the learners that train.
    """

    def __init__(self, near: str, far: str, push_s: float = 0.05, **changes: object) -> None:
        sizes = {"num_learners": 8, "num_fragments": FRAGMENTS, "sync_interval": FRAGMENTS}
        super().__init__(settings(**sizes, startup_wait_s=0.0, **changes))
        self.push_s, self.stepping = push_s, near + far
        self.auto, self.mute = {"push", "merge", "persist"}, set(far)
        self._left: dict[ev.PushKey, float] = {}
        self._num_ticks = 0
        self.up(*near, *far)
        self.seed(near[0])

    def run(self, seconds: float) -> Period:
        first, num_steps = len(self.log), seconds / STEP_S
        for _ in range(round(num_steps * _TICKS_PER_STEP)):
            if self._num_ticks % _TICKS_PER_STEP == 0:
                self.heard(*self.lives)
                self.report(*self.stepping)
            self._num_ticks += 1
            self._carry(STEP_S / _TICKS_PER_STEP)
        rounds = only((effect for _, effect in self.log[first:]), ef.PublishRound)
        counts = Counter(c.learner_id for x in rounds for c in x.summary.contributions)
        shares = {name: counts[name] / max(len(rounds), 1) for name in self.lives}
        return Period(len(rounds) / num_steps, shares)

    def _carry(self, seconds: float) -> None:
        """Shares the link equally among the learners, each of which sends its oldest push."""
        self.advance(seconds)
        oldest: dict[str, tuple[float, ev.PushKey]] = {}
        for round_ in self.core.state.all_rounds:
            for name, pending in list(round_.pending.items()):
                if pending.header is None:
                    self.push_open(name, t=round_.global_step)
                    self._left[self.headers[name].key] = 1.0
                if pending.header is not None and not pending.has_arrived:
                    sent = pending.asked_at, pending.header.key
                    oldest[name] = min(oldest.get(name, sent), sent)
        for _, key in oldest.values():
            left = self._left[key] = self._left[key] - seconds / len(oldest) / self.push_s
            self.feed(ev.PushProgressed(key=key, staged_bytes=round((1 - left) * 2**20)))
            if left < 1e-9:
                self.feed(ev.PushStaged(key=key, norm=1.0))

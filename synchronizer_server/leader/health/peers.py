"""Names the learners that differ from their peers, and quarantines harmful learners.

A learner's case begins in `on_published`, when the judge finds its pushes harmful. Its next step
begins the quarantine, unless the quorum needs it. A later step begins its trial, once its loss has
recovered or its time is up. The case is kept for the rest of the term, so that a repeated verdict
doubles the time. After a failover, `inherit` opens it again from the learner's own hello.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from statistics import median
from typing import Final

import numpy as np

from decoupled_diloco.errors import Reason
from decoupled_diloco.kernels import Coded, Floats, Sum, Vector
from decoupled_diloco.layout import Layout, Role
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.health.peers import Bearing, LossScales, PeerJudge, Push, Verdict
from synchronizer_server.core.roster import Learner
from synchronizer_server.core.state import CoreState
from synchronizer_server.merge.samples import compare
from synchronizer_server.stats.run_warnings import RunWarnings

_FIRST_SYNCS: Final = 8
_MOST_SYNCS: Final = 256
_HOPELESS_FACTOR: Final = 2.0
"""Above this multiple of the loss of guessing, no data explains a loss, so no trial is granted."""
_MOMENTUM_STEPS: Final = 30
"""Inner steps in which a copied momentum decays to 4 %, at the usual beta1 of 0.9."""


@dataclass(slots=True)
class _Case:
    """A learner that was found harmful.

    Attributes:
        verdict: the evidence; without ``harm`` from the beginning of a trial.
        num_syncs: the length of its quarantine.
        since: the global step at which that began.
        num_healthy: its consecutive steps with a loss like its peers'.
        is_reported: whether the verdict has its warning.
    """

    verdict: Verdict
    num_syncs: int
    since: int
    num_healthy: int = 0
    is_reported: bool = False


class PeerMonitor:
    """Feeds the rounds to a `PeerJudge`, and acts on its verdicts.

    A quarantine ends with a trial: the learner is merged and judged like any other. If it is
    harmful again, the next quarantine lasts twice as long.

    Args:
        state: the core's state, which is only read.
        handle: feeds an event to the core. Only `on_step` calls it.
    """

    def __init__(
        self, state: CoreState, warnings: RunWarnings, handle: Callable[[ev.Event], object]
    ) -> None:
        self._state = state
        self._warnings = warnings
        self._handle = handle
        self._judge: PeerJudge | None = None
        self._samples: defaultdict[int, dict[str, Vector]] = defaultdict(dict)
        self._scales = LossScales()
        self._incarnations: dict[str, Incarnation] = {}
        self._named: set[str] = set()
        self._cases: dict[str, _Case] = {}
        self._pushes_with_copied_momentum: Counter[str] = Counter()

    def on_recovery(self, learner_id: str) -> None:
        """Notes that a learner is copying a peer's optimizer state."""
        num_syncs = 1 + math.ceil(_MOMENTUM_STEPS / self._state.settings.sync_interval)
        self._pushes_with_copied_momentum[learner_id] = num_syncs * self._state.num_fragments

    def on_accepted(self, key: ev.PushKey, sample: Vector | None) -> None:
        """Keeps the sample of a push until its round is published."""
        if sample is not None:
            self._samples[key.global_step][key.learner_id] = sample

    def on_published(self, summary: fx.RoundSummary, layout: Layout) -> None:
        """Judges the contributors of a published round."""
        if self._judge is None:
            rows = [x.shape[0] for x in layout.tensors if x.role is Role.EMBEDDING and x.shape]
            run = self._state.settings
            self._judge = PeerJudge(
                layout.num_fragments, run.loss_tolerance, max(rows, default=0), run.recipe
            )
        names = [x.learner_id for x in summary.contributions]
        for name, verdict in self._judge.observe(names, self._pushes_of(summary)).items():
            self._report_difference(name, verdict.difference)
            if not self._state.quarantine.is_held(name):
                self._take_verdict(name, verdict)
        self._pushes_with_copied_momentum -= Counter(names)
        for push in summary.contributions:
            self._scales.on_push(push.learner_id, push.num_tokens / max(push.num_steps, 1))
        # Until then, a learner that joins gets mostly the initial weights.
        if summary.global_step >= layout.num_fragments:
            self._scales.on_round(self._levels_of(map(self._state.roster.find, names)))

    def on_step(self, learner: Learner) -> None:
        """Begins or ends a quarantine, at a step of that learner."""
        self._measure_scale(learner)
        if (case := self._cases.get(learner.learner_id)) is None:
            return
        name = learner.learner_id
        if not self._state.quarantine.is_held(name):
            if case.verdict.harm:
                self._exclude(learner, case)
        elif not case.verdict.harm or self._deserves_trial(learner, case):
            case.verdict = Verdict()
            if self._judge is not None:
                known = self._levels_of(self._state.roster.taking_part())
                self._judge.begin_trial(name, median(known) if known else None)
            self._handle(ev.LossJudged(learner_id=name, divergence=""))
            self._warnings.resolve(Reason.QUARANTINED, name)

    def peer_loss_of(self, learner_id: str) -> float | None:
        """The loss to which a harmful learner must return; None for any other learner."""
        case = self._cases.get(learner_id)
        return case.verdict.peer_loss if case is not None and case.verdict.harm else None

    def inherit(self, learner_id: str, peer_loss: float) -> None:
        """Takes over an earlier leader's `peer_loss_of`, unless this one has judged the learner."""
        is_new = learner_id not in self._cases and self._state.settings.loss_tolerance > 0
        if is_new and math.isfinite(peer_loss):
            verdict = Verdict(harm="an earlier leader found it harmful", peer_loss=peer_loss)
            self._take_verdict(learner_id, verdict)
            self._scales.on_loss(learner_id, peer_loss)

    def on_drained(self, learner_id: str) -> None:
        """Gives a learner its trial as soon as an operator has started it again."""
        self._take_verdict(learner_id, Verdict())

    def _measure_scale(self, learner: Learner) -> None:
        name = learner.learner_id
        if self._incarnations.get(name) != learner.incarnation:
            self._incarnations[name] = learner.incarnation
            # It may return with fewer GPUs and add up more batches. That clears no harmful learner.
            if self.peer_loss_of(name) is None:
                self._scales.forget(name)
        if learner.recent_losses:
            self._scales.on_loss(name, learner.recent_losses[-1])

    def _levels_of(self, learners: Iterable[Learner | None]) -> list[float]:
        """Returns the learners' levels, where they are known."""
        levels = (
            loss / self._scales.of(x.learner_id)
            for x in learners
            if x is not None and (loss := _loss_of(x)) is not None
        )
        return list(filter(math.isfinite, levels))

    def _pushes_of(self, summary: fx.RoundSummary) -> list[Push]:
        # Decoding a round's samples together takes less time than one at each push.
        samples = {
            name: Sum(sample).dense() if isinstance(sample, Coded) else sample
            for name, sample in self._samples.pop(summary.global_step, {}).items()
        }
        usable = {
            x.learner_id: sample
            for x in (summary.contributions if len(samples) > 1 else ())
            if (sample := samples.get(x.learner_id)) is not None
            and 0 < np.abs(sample).max() < math.inf
        }
        bearings = _bearings_of(usable)
        # A learner that has just recovered pushes much like its donor. That is no measure of how
        # well the others should agree, so they are compared only with each other.
        if copiers := usable.keys() & self._pushes_with_copied_momentum.keys():
            bearings |= _bearings_of({k: x for k, x in usable.items() if k not in copiers})
        find = self._state.roster.find
        return [
            Push(
                x.learner_id,
                x.num_steps,
                x.num_tokens,
                _loss_of(find(x.learner_id)),
                bearings[x.learner_id],
                self._scales.of(x.learner_id),
            )
            for x in summary.contributions
            if x.learner_id in bearings
        ]

    def _report_difference(self, name: str, difference: str) -> None:
        if not difference:
            self._warnings.resolve(Reason.LEARNER_DIFFERS, name)
        elif name not in self._named:
            # Once per term, because a site with other data may be near a limit for the whole run.
            self._named.add(name)
            self._warnings.warn(
                Reason.LEARNER_DIFFERS,
                name,
                f"{difference}. That is expected if its data differs on purpose, or if speeds "
                "differ while the loss falls steeply. Otherwise compare "
                "its labels, tokenizer and code with its peers', check its hardware, and drain it",
            )

    def _take_verdict(self, name: str, verdict: Verdict) -> None:
        if (case := self._cases.get(name)) is None:
            if verdict.harm:
                self._cases[name] = _Case(verdict, _FIRST_SYNCS, self._state.committed)
            return
        if verdict.harm and not case.verdict.harm:
            case.num_syncs = min(2 * case.num_syncs, _MOST_SYNCS)
            case.is_reported = False
        elif not verdict.harm:
            self._warnings.resolve(Reason.QUARANTINED, name)
        case.verdict = verdict

    def _exclude(self, learner: Learner, case: _Case) -> None:
        state = self._state
        name = learner.learner_id
        harm = case.verdict.harm
        # The verdict is statistical, so it alone never stops the merging.
        if len(state.roster.taking_part()) - learner.takes_part >= state.quorum:
            case.since = state.committed
            case.num_healthy = 0
            self._handle(ev.LossJudged(learner_id=name, divergence=harm))
            outcome = f"It is left out until its loss recovers or {case.num_syncs} syncs pass"
        elif case.is_reported:
            return
        else:
            outcome = "It is still merged, because the quorum needs it; see `diloco quorum`"
        case.is_reported = True
        self._warnings.warn(
            Reason.QUARANTINED, name, f"{harm}. {outcome}. Check its data, code and hardware"
        )

    def _deserves_trial(self, learner: Learner, case: _Case) -> bool:
        state = self._state
        loss = _loss_of(learner) or 0.0
        is_healthy = loss <= (1 + state.settings.loss_tolerance) * case.verdict.peer_loss
        case.num_healthy = case.num_healthy + 1 if is_healthy else 0
        # In one sync, updates overwrite all that the learner trained wrongly.
        if case.num_healthy >= max(state.settings.sync_interval, state.num_fragments):
            return True
        is_due = state.committed >= case.since + case.num_syncs * state.num_fragments
        return is_due and loss <= _HOPELESS_FACTOR * case.verdict.useless_loss


def _bearings_of(samples: dict[str, Floats]) -> dict[str, Bearing]:
    """Compares the samples of a round, by learner. Returns nothing for fewer than two."""
    if len(samples) < 2:
        return {}
    return dict(zip(samples, compare(list(samples.values())), strict=True))


def _loss_of(learner: Learner | None) -> float | None:
    return median(learner.recent_losses) if learner and learner.recent_losses else None

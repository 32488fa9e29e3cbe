"""Local mode: a run of one learner, without synchronizer, network or thread.

The learner admits itself, and counts the rounds that a fleet would merge. Its own model is the
run's model, so it never reads, hashes or writes a weight, and the loop keeps its speed.
"""

from collections.abc import Sequence
from typing import Final

from decoupled_diloco.rpc.frozen import FrozenTensor
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import DIGEST_BYTES, Incarnation, Version
from learner_client.checkpoint.saved_state import ResumePoint
from learner_client.compat.prefixes import layout_matching
from learner_client.core.connection import Event
from learner_client.model.handles import Capture, Published, PublishedHandle
from learner_client.state.exchange import Exchange
from learner_client.state.grants import Grant, Update
from learner_client.sync.admission import begin_exchange
from learner_client.sync.carrier import AnyCarrier

_NO_DIGEST: Final = bytes(DIGEST_BYTES)
"""No published copy has it, so a fleet replaces the weights of a state that was saved alone."""


class LocalExchange(Exchange):
    """An exchange that holds no copy of the weights."""

    @property
    def bases(self) -> dict[int, Published]:
        """None, so nothing overwrites the model, and a checkpoint holds it only once."""
        return {}

    def prepare_captures(self) -> list[Capture]:
        """Returns none, because no round pulls."""
        return []


class LocalRun:
    """Gives each fragment a new version once per ``sync_interval`` steps.

    The model trains exactly as it would without a learner. Layout, versions, schedules and saved
    states still use the same code paths as in a fleet. The training thread makes all calls.

    Raises:
        DilocoError: ``LAYOUT_IMPOSSIBLE`` and ``LAYOUT_MISMATCH``, as on joining a fleet.
    """

    def __init__(
        self,
        exchange: Exchange,
        carrier: AnyCarrier,
        settings: RunSettings,
        saved: ResumePoint | None,
        frozen: Sequence[FrozenTensor],
    ) -> None:
        self._exchange = exchange
        self._settings = settings
        shared = [x.spec for x in frozen if x.spec and x.shared]
        fingerprint = "" if saved is None else saved.fingerprint
        self._layout = layout_matching(settings, [*carrier.tensors, *shared], fingerprint)
        if saved is not None and fingerprint != self._layout.fingerprint:
            # The state may come from a run that does not share frozen weights.
            self._layout = layout_matching(settings, carrier.tensors, fingerprint)
        begin_exchange(exchange, self._layout, settings, saved)
        core = exchange.core
        self._num_tokens = core.counters.totals.num_tokens
        # Term 0 precedes every synchronizer's term, so a fleet's versions replace these.
        self._term = max((version.term for version in core.versions.values()), default=0)
        exchange.on_joined(
            Grant(
                incarnation=Incarnation(self._term, number=1),
                term=self._term,
                settings=settings.resolved(self._layout.strategy),
                shard=0,
                local_step=core.local_step,
                global_step=core.global_step,
                num_tokens=self._num_tokens,
                is_final=0 < settings.total_tokens <= self._num_tokens,
                seed=False,
            )
        )
        if saved is None:
            for fragment in self._layout.fragments:
                self._publish(fragment.index, 0)
        exchange.on_caught_up(confirm=lambda _: None)  # A local run has no snapshots.
        exchange.connection.on_all_fragments_held()

    def publish_due(self, num_tokens: int) -> None:
        """Publishes one fragment for each global step that falls within this inner step.

        Call it before the step is counted. If the step's ``num_tokens`` use up the token budget, at
        least one more global step follows, and ends the run.
        """
        core = self._exchange.core
        settings = self._settings
        num_fragments = self._layout.num_fragments
        interval = settings.sync_interval
        rounds_before = core.local_step * num_fragments // interval
        rounds_after = (core.local_step + 1) * num_fragments // interval
        last_due = core.global_step + rounds_after - rounds_before
        self._num_tokens += num_tokens
        if last_of_run := self._exchange.run_progress.last_step:  # 0 while the end is unknown.
            last_due = min(last_due, last_of_run)
        elif 0 < settings.total_tokens <= self._num_tokens:
            last_due = max(last_due, core.global_step + 1)
            self._exchange.on_last_step(last_due)
        for step in range(core.global_step + 1, last_due + 1):
            self._publish(step % num_fragments, step)

    def stop(self, reason: str) -> None:
        """Ends the run."""
        self._exchange.connection.on_event(Event.LEAVE, "left", reason)

    def _publish(self, index: int, global_step: int) -> None:
        update = Update(
            fragment=index,
            version=Version(self._term, global_step, _NO_DIGEST),
            vector=PublishedHandle(),
            num_tokens=self._num_tokens,
        )
        self._exchange.on_update_applied(update)

"""Seeding: one learner uploads the initial weights of a run.

1. The first learner to join becomes the *seeder*, and the answer to its join tells it so.
2. It pushes every fragment. If it is lost, or stalls while others wait, all its fragments are
   discarded, because another learner's weights may differ. The next learner to join then seeds.
3. After the last fragment, the shell persists the seed, and retries until that succeeds. From here
   on the seeder is no longer needed, and cannot be replaced.
4. `SeedPersisted` publishes the seed, and rounds can open.

If a learner joins with merged versions before step 3, the run exists but its store is lost. Seeding
is then forbidden, because it would silently restart the training.
"""

from dataclasses import dataclass, field
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import events as ev
from synchronizer_server.core.effects import CloseStream, GrantSeed, PersistSeed, PublishSeed
from synchronizer_server.core.roster import Learner, LearnerState
from synchronizer_server.core.state import CoreState

_LEAST_PROGRESS_BYTES: Final = 1 << 20
"""The fewest new bytes that count as progress, so that a trickle cannot go on forever."""


@dataclass(slots=True)
class Seeding:
    """Chooses the incarnation that seeds the run, and replaces it if it is lost or stalls."""

    state: CoreState
    _staged_bytes: dict[int, int] = field(default_factory=dict)
    _num_stalled: int = 0

    def on_joined(self, learner: Learner) -> None:
        """Makes a joining learner the seeder, unless another learner is seeding."""
        state = self.state
        if state.seeded or state.seed_persisting or state.seed_forbidden:
            return
        # If the seeder itself joins again, it starts over. It may be a new process with other
        # weights.
        if state.seeder is not None and state.seeder[0] != learner.learner_id:
            return
        state.seeder = learner.identity
        state.seeded_fragments.clear()
        self._staged_bytes.clear()
        state.seed_progress_at = state.now
        state.effects.append(GrantSeed(*learner.identity))

    def on_forbidden(self, event: ev.SeedForbidden) -> None:
        """Cancels and forbids seeding, because the run already has merged rounds."""
        state = self.state
        if not (state.seeded or state.seed_persisting):
            state.seed_forbidden = event.learner_id
            self.on_lost(state.seeder)

    def on_lost(self, identity: tuple[str, Incarnation] | None) -> None:
        """Discards the partial seed if the lost learner was the seeder."""
        state = self.state
        if state.seeder == identity and not state.seed_persisting:
            state.seeder = None
            state.seeded_fragments.clear()

    def on_shards_changed(self, event: ev.ShardsChanged) -> None:
        """Records the change. A lost shard may return empty, so a partial seed is discarded."""
        state = self.state
        if event.problem and not state.shards_problem and state.seeder is not None:
            self.on_lost(state.seeder)
        state.shards_problem = event.problem

    def advance(self, now: float) -> None:
        """Replaces a stalled seeder, and retries a failed write of the seed.

        The seeder is chosen at Join. If there is none, all live learners are asked to rejoin, and
        the first to do so seeds.
        """
        state = self.state
        if state.seeded or state.complete:
            return
        if state.seed_retry_at is not None and now >= state.seed_retry_at:
            state.seed_retry_at = None
            state.effects.append(PersistSeed())
        if not state.seed_persisting and (at := self.deadline()) is not None and now >= at:
            self._num_stalled += 1
            self.on_lost(state.seeder)
        if state.seeder is not None or state.draining or state.seed_forbidden:
            return
        for learner in list(state.roster.live()):
            state.roster.move(learner, LearnerState.DISCONNECTED)
            why = "asked to join again, so that a learner can upload the initial weights"
            state.announce(learner, why)
            state.effects.append(CloseStream(*learner.identity, Reason.UNKNOWN_LEARNER))

    def deadline(self) -> float | None:
        """The next retry or seeder timeout, seconds; None if there is none."""
        state = self.state
        if state.seeded or state.complete:
            return None
        if state.seed_persisting:
            return state.seed_retry_at
        if state.seeder is None or all(x.identity == state.seeder for x in state.roster.live()):
            return None  # A slow seeder is better than none.
        # A seeder is silent while it reads a fragment. The timeout doubles with each stalled
        # seeder, in case every learner needs longer than that.
        return state.seed_progress_at + state.settings.push_timeout_s * 2.0**self._num_stalled

    def refusal(self, key: ev.PushKey) -> Reason | None:
        """Returns why this learner may not seed this fragment, or None if it may."""
        state = self.state
        if state.seeded or state.seed_persisting:
            return Reason.ALREADY_MERGED
        if state.seed_forbidden:
            return Reason.STORE_LOST
        if state.seeder != (key.learner_id, key.incarnation):
            return Reason.NOT_ASKED
        if not 0 <= key.fragment < state.num_fragments:
            return Reason.UNKNOWN_FRAGMENT
        return None

    def on_progressed(self, event: ev.SeedProgressed) -> None:
        """Extends the seeder's deadline. Bytes that it sends a second time do not."""
        state = self.state
        key = event.key
        if (learner := state.roster.current(key.learner_id, key.incarnation)) is not None:
            learner.last_seen_at = state.now
        if self.refusal(event.key) is not None:
            return
        if event.staged_bytes >= self._staged_bytes.get(key.fragment, 0) + _LEAST_PROGRESS_BYTES:
            self._staged_bytes[key.fragment] = event.staged_bytes
            state.seed_progress_at = state.now

    def on_staged(self, event: ev.SeedStaged) -> None:
        """Records a staged fragment, and persists the seed after the last one."""
        state = self.state
        if self.refusal(event.key) is not None:
            return
        # Sending a fragment again is no progress, or a seeder could keep the run waiting for ever.
        if event.key.fragment not in state.seeded_fragments:
            state.seed_progress_at = state.now
        state.seeded_fragments.add(event.key.fragment)
        if len(state.seeded_fragments) == state.num_fragments:
            state.seed_persisting = True
            state.effects.append(PersistSeed())

    def on_persisted(self, event: ev.SeedPersisted) -> None:
        """Publishes the persisted seed, after which rounds can open."""
        state = self.state
        state.seed_persisting = False
        state.held = ("", "")
        state.seed_retry_at = None
        state.seeder = None
        state.lineage.start(event.versions)
        state.effects.append(PublishSeed())

"""The fault simulation with learners that recover from peers, take snapshots and resume from them.

Besides all of the oracle's invariants, a recovered state must be one that a peer captured, and a
complete snapshot must hold every participant at its cut. A resumed learner keeps the identity of
its model, so the oracle also notices if a restore merges one of its steps twice.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import nn

from learner_client import Learner, SnapshotDirectory, TrainingState, load_training_state
from learner_client.checkpoint.saved_state import saved_state_from
from tests.simulation.harness.convergence import check_convergence, run_until
from tests.simulation.harness.faults import Faults, Profile, around
from tests.simulation.harness.fleet import SimulatedFleet
from tests.simulation.harness.learner import FlatModel, SimulatedLearner
from tests.simulation.harness.oracle import BeyondGuaranteesError
from tests.simulation.harness.run import draw_settings, recipe_of, running

RELAY_POINTS = (
    *around("RecoverResponse.header", "RecoverResponse.chunk", "ReportResponse.donate"),
    *("RecoverRequest.hello:received", "RecoverRequest.chunk:received"),
)
"""Where a synchronizer may be killed or frozen while it relays a peer's state."""


class Moments:
    """An inner state that differs for every model and step.

    Args:
        learner: the process that it belongs to.
        model: its model.
    """

    def __init__(self, learner: RecoveringLearner, model: FlatModel) -> None:
        self._learner, self._model = learner, model

    def capture(self) -> dict[str, torch.Tensor]:
        origin = torch.tensor([self._model.number, self._model.num_steps])
        state = {"origin": origin, "moments": self._model.vector.square()}
        self._learner.captured.add(_bits(state))
        return state

    def restore(self, state: Mapping[str, torch.Tensor]) -> None:
        learner = self._learner
        if _bits(state) not in learner.captured:  # The learner would catch an exception.
            learner.scheduler.fail(AssertionError(f"no learner had the state of {learner.name}"))
        is_own = state["origin"][0] == self._model.number
        learner.environment.counts["resumed" if is_own else "recovered_from_peer"] += 1


def _bits(state: Mapping[str, torch.Tensor]) -> bytes:
    return b"".join(name.encode() + state[name].numpy().tobytes() for name in sorted(state))


class RecoveringLearner(SimulatedLearner):
    """Takes part in snapshots, and starts from ``part`` or else from a peer's inner state.

    Attributes:
        captured: the inner states that all learners of the fleet have captured.
        part: its checkpoint in a snapshot, for the next start only.
    """

    def __init__(
        self, like: SimulatedLearner, snapshots: SnapshotDirectory, captured: set[bytes]
    ) -> None:
        super().__init__(like.environment, like.learner_id, like.step_s)
        self.captured = captured
        self.part: Path | None = None
        self._snapshots = snapshots

    def new_learner(self, model: FlatModel) -> Learner:
        module, moments = nn.Module(), Moments(self, model)
        module.register_buffer("vector", model.vector)

        def capture(learner) -> TrainingState:
            data = {str(fragment): step for fragment, step in enumerate(model.written_at)}
            data |= {"number": model.number, "num_steps": model.num_steps}
            return TrainingState.capture(module, moments, learner, data)

        learner = super().new_learner(
            model,
            inner_state=moments,
            recover="peer",
            snapshots=self._snapshots,
            training_state=capture,
        )
        if self.part is not None:
            state, self.part = load_training_state(self.part), None
            model.number, model.num_steps = state.data["number"], state.data["num_steps"]
            model.written_at = [state.data[str(x)] for x in range(len(model.written_at))]
            state.restore(module, moments, learner)
            saved = saved_state_from(state.learner)
            for fragment, version in saved.versions.items():
                vector = saved.copies.get(fragment)
                self.held[fragment] = SimpleNamespace(version=version, vector=vector)
        return learner


class RecoveryFaults(Faults):
    """Adds faults during a peer's recovery and, without a standby, restores of a snapshot."""

    def __init__(
        self,
        fleet: SimulatedFleet,
        rng: random.Random,
        profile: Profile,
        snapshots: SnapshotDirectory,
    ) -> None:
        super().__init__(fleet, rng, profile)
        self.limit_s *= 2
        self._num_rounds_wanted *= 2
        self._snapshots = snapshots

    async def _inject(self) -> None:
        fleet, draw = self.fleet, self.rng.random()
        if draw < 0.4:
            await self._disturb_recovery()
        elif (
            draw < 0.7
            and not fleet.oracle.has_standby
            and fleet.synchronizers[0].store.snapshots.complete()
        ):
            self._restore_snapshot()
        else:
            await super()._inject()

    async def _disturb_recovery(self) -> None:
        """Restarts a learner, and may then hit the relay or a possible donor."""
        newcomer, peer = self.rng.sample(self.fleet.learners, 2)
        self.kill_for_a_while(newcomer, 0.1)
        target = self.rng.choice(("none", "relay", "donor"))
        if target == "relay":
            self.arm(self.rng.choice(RELAY_POINTS), 1)
            await self._wait_for_armed_fault(3.0)
        elif target == "donor":
            await asyncio.sleep(self.rng.uniform(0.1, 0.6))
            self.kill_for_a_while(peer)

    def _restore_snapshot(self) -> None:
        """Most learners resume from their checkpoints. The others run on through the restore."""
        [synchronizer] = self.fleet.synchronizers
        synchronizer.kill()
        synchronizer.disk_full_until = 0.0
        manifest = synchronizer.restore_snapshot().manifest
        synchronizer.start()
        for learner in self.fleet.learners:
            if isinstance(learner, RecoveringLearner) and self.rng.random() < 0.8:
                learner.kill()
                if learner.learner_id in manifest.participants:
                    learner.part = self._snapshots.part(manifest.name, learner.learner_id)
                learner.start()


def check_snapshots(fleet: SimulatedFleet, snapshots: SnapshotDirectory) -> None:
    """Checks that each participant of a complete snapshot holds nothing above its cut."""
    for manifest in (x for y in fleet.synchronizers for x in y.store.snapshots.complete()):
        name = manifest.name
        up_to_cut = fleet.oracle.lineages.versions_up_to((name.term, name.global_step))
        for learner_id in manifest.participants:
            saved = saved_state_from(load_training_state(snapshots.part(name, learner_id)).learner)
            assert saved.cut.name == name, f"{learner_id} has saved another cut than {name}"
            others = set(saved.versions.items()) - up_to_cut
            assert not others, f"{learner_id} holds {others} in snapshot {name}"
            fleet.counts["checkpoints_in_snapshots"] += 1


def run_recovery_seed(seed: int, folder: Path) -> Counter[str]:
    """Runs one simulation, whose learners write into an empty folder; returns its counts."""
    rng, snapshots, captured = random.Random(f"recovery {seed}"), SnapshotDirectory(folder), set()
    profile = rng.choice((Profile.SINGLE, Profile.MULTI))
    settings = replace(
        draw_settings(rng, profile, recipe_of(seed)),
        snapshot_every=rng.randint(3, 7),
        snapshot_timeout_s=4.0,
        keep_snapshots=rng.choice((1, 3)),
    )
    fleet = SimulatedFleet(settings, rng.choice((1, 2)), rng)
    fleet.learners = [RecoveringLearner(x, snapshots, captured) for x in fleet.learners]
    faults = RecoveryFaults(fleet, rng, profile, snapshots)
    with running(fleet):
        try:
            faults.start()
            run_until(fleet, faults.limit_s, faults.is_finished)
            faults.stop()
            check_snapshots(fleet, snapshots)
            check_convergence(fleet)
        except BeyondGuaranteesError:
            fleet.counts["beyond_guarantees"] += 1
        except Exception as error:
            error.add_note(f"recovery seed {seed} ({profile})\n{fleet.describe()}")
            raise
    return fleet.counts

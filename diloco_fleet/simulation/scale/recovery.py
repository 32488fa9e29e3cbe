"""Recovery of a new process: fetching parameters and a donor's inner state (paper E.3)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.settings import RunSettings
from diloco_fleet.simulation.scale.hub import Hub
from diloco_fleet.simulation.scale.interfaces import LearnerEndpoint
from diloco_fleet.simulation.scale.model import INNER_STATE_BITS, PARAMETER_BITS, FleetModel
from learner_client.core.retry import RECOVERY_ATTEMPTS
from synchronizer_server.core import events as ev

_LEAST_SHARE: Final = 0.1


def usual_recovery_s(model: FleetModel, run: RunSettings) -> float:
    """Returns the seconds that a `Recovery` takes if a donor is free and rounds keep their pace."""
    bit_s = model.params / _free_bits_per_s(model, run)
    inner_s = INNER_STATE_BITS * bit_s if run.num_learners + model.scavenged > 1 else 0.0
    return PARAMETER_BITS * bit_s + inner_s


def _free_bits_per_s(model: FleetModel, run: RunSettings) -> float:
    taken = max(model.fragment_s(run)) * run.num_fragments / (run.sync_interval * model.step)
    return max(1.0 - taken, _LEAST_SHARE) / model.transfer_s(1.0)


class Recovery:
    """The recoveries of one learner. The learner id also serves as the recovery id.

    State uses the bandwidth that updates leave free, and at least a tenth of the link.

    Attributes:
        done: (seconds, whether a donor's inner state arrived) for each finished recovery.
        relayed_bits: inner state relayed from donors to this learner.
        began_at: when the newest process started, seconds.
    """

    def __init__(self, hub: Hub, learner: LearnerEndpoint) -> None:
        self._hub, self._learner, self._id = hub, learner, learner.learner_id
        self.done: list[tuple[float, bool]] = []
        self.relayed_bits = self.began_at = 0.0
        self._transfer = self._num_attempts = 0
        self._bits_per_s = _free_bits_per_s(hub.model, hub.run)

    def fetch_parameters(self) -> None:
        """Starts the parameter download of a process that has just joined."""
        model = self._hub.model
        self._num_attempts = 0
        self._after(2 * model.latency + model.params * PARAMETER_BITS / self._bits_per_s, self._ask)

    def begin(self, donor_id: str) -> None:
        """Starts relaying inner state from the donor that the core chose."""
        self._relay(self._hub.learners[donor_id], self._hub.model.params * INNER_STATE_BITS)

    def break_off(self) -> None:
        """Cancels the transfer in flight."""
        self._transfer += 1

    def end(self) -> None:
        """Ends the recovery and notifies the core."""
        self._hub.feed(ev.RecoveryEnded(recovery_id=self._id))
        self.break_off()

    def fail(self, reason: Reason) -> None:
        """Handles a failed attempt: retries, or starts training without inner state."""
        self.break_off()
        if reason is Reason.NO_DONOR or self._num_attempts >= RECOVERY_ATTEMPTS:
            self._after(self._hub.model.latency, lambda: self._finish(None))
        else:
            self._after(2 * self._hub.model.latency, self._ask)

    def _ask(self) -> None:
        hub = self._hub
        self._num_attempts += 1
        asked = ev.RecoveryAsked(
            recovery_id=self._id,
            learner_id=self._id,
            incarnation=self._learner.incarnation,
            known_global_steps=tuple(x.global_step for x in hub.core.state.lineage.vector()),
        )
        hub.feed(asked)

    def _relay(self, donor: LearnerEndpoint, left_bits: float) -> None:
        if not left_bits:
            self._finish(donor)
            return
        bits = min(left_bits, self._bits_per_s * self._hub.run.push_floor_s / 2)
        self.relayed_bits += bits
        self._hub.later(
            0.0, ev.DonationProgressed(recovery_id=self._id, learner_id=donor.learner_id)
        )
        self._after(bits / self._bits_per_s, lambda: self._relay(donor, left_bits - bits))

    def _finish(self, donor: LearnerEndpoint | None) -> None:
        self.end()
        self.done.append((self._hub.kernel.now - self.began_at, donor is not None))
        self._learner.train(donor)

    def _after(self, seconds: float, what: Callable[[], None]) -> None:
        transfer = self._transfer
        self._hub.kernel.at(seconds, lambda: what() if transfer == self._transfer else None)

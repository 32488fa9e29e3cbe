"""Recovers inner state from a peer, and donates it to peers."""

from __future__ import annotations

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.v1 import synchronizer_pb2
from learner_client.config.settings import RECOVER_MODES
from learner_client.core.learner_core import LearnerCore
from learner_client.model.inner_state import InnerState, Repairable
from learner_client.state.grants import Grant
from learner_client.sync.donor import Donor, StateCopier
from learner_client.sync.link import Link
from learner_client.sync.recovery import Recoverer
from learner_client.sync.watcher import Watcher


class InnerWork:
    """Recovery and donation of one learner.

    Args:
        inner_state: the state, or None if there is none to recover or donate.
        recover: one of ``RECOVER_MODES``.

    Attributes:
        is_restored: True if a saved state was loaded, in which case no peer is asked.

    Raises:
        UsageError: ``CONFIG_INVALID`` for an unknown mode, ``CONFIG_CONFLICT`` if the mode needs an
            inner state and there is none.
    """

    def __init__(self, inner_state: InnerState | None, recover: str) -> None:
        if recover not in RECOVER_MODES:
            raise UsageError(
                Reason.CONFIG_INVALID, f"recover is {recover!r}; one of {', '.join(RECOVER_MODES)}"
            )
        if recover != "params" and inner_state is None:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"recover={recover!r} needs an inner state; give "
                "inner_state=OptimizerState(model, optimizer)",
            )
        self.is_restored = False
        self._inner_state = inner_state
        self._asks_peers = recover != "params"
        self._copies = StateCopier(inner_state)
        self._donor: Donor | None = None
        self._recoverer: Recoverer | None = None

    def serve(self, core: LearnerCore) -> None:
        """Copies the state if a peer is waiting for it. Runs on the training thread."""
        self._copies.serve(core)

    def repair(self) -> None:
        """Resets the parts of the state that are not finite. On the training thread."""
        if self._inner_state is not None and isinstance(self._inner_state, Repairable):
            self._inner_state.repair()

    # -- in the event loop -----------------------------------------------------------------

    def begin(self, link: Link, watcher: Watcher) -> None:
        """Sets up donation and recovery when the background work starts.

        Args:
            link: the learner's connection and shared state.
            watcher: holds the published copies.
        """
        self._donor = Donor(link, self._copies)
        if self._asks_peers and self._inner_state is not None and not self.is_restored:
            self._recoverer = Recoverer(link, self._inner_state, watcher)
            link.exchange.may_train = self._recoverer.may_train

    async def recover(self, grant: Grant) -> None:
        """Recovers from a peer in the current session, if that is still needed.

        Raises:
            DilocoError: the session was lost. The next session continues the recovery.
        """
        if self._recoverer is not None:
            await self._recoverer.run(grant)

    def on_donate(self, donate: synchronizer_pb2.Donate, grant: Grant) -> None:
        """Handles a request to donate to a recovering peer."""
        assert self._donor is not None, "begun"
        self._donor.on_donate(donate, grant)

    async def aclose(self) -> None:
        """Cancels the donation in flight."""
        if self._donor is not None:
            await self._donor.aclose()

"""Recovers inner state from a peer, and donates it to peers."""

from __future__ import annotations

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.v1 import synchronizer_pb2
from learner_client.checkpoint.saved_state import SavedState
from learner_client.config.settings import RECOVER_MODES
from learner_client.core.learner_core import LearnerCore
from learner_client.core.origin import Fallback
from learner_client.model.inner_state import InnerState, Repairable
from learner_client.state.grants import Grant
from learner_client.sync.donor import Donor, StateCopier
from learner_client.sync.link import LearnerLink
from learner_client.sync.recovery import Recoverer
from learner_client.sync.watcher import Watcher


class InnerWork:
    """Recovery and donation of one learner.

    Args:
        inner_state: the state, or None if there is none to recover or donate.
        recover: one of ``RECOVER_MODES``.

    Attributes:
        mode: the argument ``recover``.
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
        self.mode = recover
        self._fallback: Fallback | None = None
        self._copies = StateCopier(inner_state)
        self._donor: Donor | None = None
        self._recoverer: Recoverer | None = None

    @property
    def has_peer_state(self) -> bool:
        """Whether a peer's state was restored."""
        return self._recoverer is not None and self._recoverer.has_recovered

    def on_checkpoint(self, saved: SavedState, *, is_exact: bool, is_own: bool) -> None:
        """Decides whether to ask a peer although a checkpoint was restored. Precedes `begin`."""
        self.is_restored = is_exact or (is_own and self.mode == "checkpoint")
        self._fallback = Fallback(versions=saved.versions, fresh_at=saved.fresh_at, is_own=is_own)

    def serve(self, core: LearnerCore) -> None:
        """Copies the state if a peer is waiting for it. Runs on the training thread."""
        self._copies.serve(core)

    def repair(self) -> None:
        """Resets the parts of the state that are not finite. On the training thread."""
        if self._inner_state is not None and isinstance(self._inner_state, Repairable):
            self._inner_state.repair()

    # -- in the event loop -----------------------------------------------------------------

    def begin(self, link: LearnerLink, watcher: Watcher) -> None:
        """Sets up donation and recovery when the background work starts.

        Args:
            link: the learner's connection and shared state.
            watcher: holds the published copies.
        """
        self._donor = Donor(link, self._copies)
        if self.mode != "params" and self._inner_state is not None and not self.is_restored:
            self._recoverer = Recoverer(link, self._inner_state, watcher, self._fallback)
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

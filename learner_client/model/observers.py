"""The interface through which code outside the session watches the weights and vetoes pushes."""

from __future__ import annotations

import contextlib

from learner_client.model.captures import Veto
from learner_client.model.regions import Regions


class WeightObserver:
    """Sees the session's writes into a model, and each inner step. The training thread calls it.

    It takes effect as an item of ``ModuleParameters.observers``. In an island, that is on rank 0.
    """

    def around_write(
        self, fragment: int, regions: Regions
    ) -> contextlib.AbstractContextManager[None]:
        """Returns a context in which the session writes published values, from the join on."""
        return contextlib.nullcontext()

    def on_step(self) -> None:
        """Runs before the session counts a step. It may raise or call ``Session.discard_progress``.

        Unlike the hooks of a guess, it runs once a sharded model is ready to be read, and all ranks
        of an island raise its errors.
        """

    def pending_veto(self) -> Veto | None:
        """Returns a veto for this step's captures, if a check is still running on a device."""
        return None

    def distrusts_weights(self) -> bool:
        """Whether a restart is to discard the local progress in the last checkpoint. May wait."""
        return False

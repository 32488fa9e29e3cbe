"""The interface through which code outside the session watches the weights."""

import contextlib

from learner_client.model.regions import Regions


class WeightObserver:
    """Sees the session's writes into a model, and each inner step. The training thread calls it.

    It takes effect as an item of ``ModuleParameters.observers``. In an island, that is on rank 0.
    """

    def on_join(self, *, is_trained: bool) -> None:
        """Runs once the model has the run's weights. A trained run is past its first full sync."""

    def around_write(
        self, fragment: int, regions: Regions
    ) -> contextlib.AbstractContextManager[None]:
        """Returns a context in which the session writes published values, from the join on."""
        return contextlib.nullcontext()

    def on_step(self) -> bool:
        """Runs before the session counts a step. Returns whether to restore the published copy.

        A sharded model is ready to be read, and all ranks of an island raise its errors.
        """
        return False

    def distrusts_weights(self, *, is_finished: bool) -> bool:
        """Whether a restart is to discard the local progress in the last checkpoint. May wait."""
        return False

    def on_leave(self) -> None:
        """Removes what `on_join` has installed."""

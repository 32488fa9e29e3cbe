"""The parts of a rank's parameters that belong to one fragment, and the observers of writes."""

import contextlib
from collections.abc import Mapping, Sequence

from torch import Tensor, nn

from learner_client.model.tensors import local_tensor

Region = tuple[str, tuple[slice, ...]]
"""The name of a parameter, and an index into this rank's local tensor."""


class Regions:
    """A fragment's regions in order, with the look-ups that each step would otherwise repeat.

    A fragment of a model with experts has hundreds of regions, and making a view takes longer than
    queueing its copy. A whole tensor is therefore used without a view. No view is kept, because the
    memory of a parameter may move.

    Attributes:
        all: the regions.
        names: their names.
        parameters: the parameter of each.
        by_size: the regions, those of the largest parameters first.
    """

    def __init__(self, regions: Sequence[Region], named: Mapping[str, Tensor]) -> None:
        self.all = regions
        self.names = {name for name, _ in regions}
        self.parameters = [named[name] for name, _ in regions]
        self.by_size = sorted(regions, key=lambda region: -named[region[0]].numel())
        are_whole = [_is_whole(index, local_tensor(named[name]).shape) for name, index in regions]
        self._cuts = [(at, index) for at, (_, index) in enumerate(regions) if not are_whole[at]]

    def within(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Returns the regions of tensors that are shaped like `parameters`. Use ``no_grad``."""
        found = [x if type(x) in (nn.Parameter, Tensor) else local_tensor(x) for x in tensors]
        for at, index in self._cuts:
            found[at] = found[at][index]
        return found


def _is_whole(index: tuple[slice, ...], shape: Sequence[int]) -> bool:
    return all(x.indices(size) == (0, size, 1) for x, size in zip(index, shape, strict=False))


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

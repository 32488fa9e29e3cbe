"""Keeps the gradient of a stand-in batch out of the next step of a loop that accumulates."""

from torch import Tensor, nn


class Gradients:
    """Returns a model's gradients to what the batches before a stand-in have left.

    It writes in place, because DDP's buckets and CUDA graphs may hold the tensors.
    """

    def __init__(self, model: object) -> None:
        self._model = model
        self._is_accumulating = False
        self._kept: dict[Tensor, Tensor] | None = None  # None unless a stand-in has come.

    def before_stand_in(self) -> None:
        """Copies the gradients, unless a step has used them already."""
        if self._kept is None:
            pending = self._list_parameters() if self._is_accumulating else []
            self._kept = {x: x.grad.detach().clone() for x in pending if x.grad is not None}

    def before_batch(self) -> None:
        """Undoes the stand-ins since the last batch that is to be trained."""
        self._is_accumulating = True
        kept = self._kept
        self._kept = None
        if kept is None:
            return
        for parameter in self._list_parameters():
            if parameter.grad is None:
                parameter.grad = kept.get(parameter)
            elif parameter in kept:
                parameter.grad.detach().copy_(kept[parameter])
            else:
                parameter.grad.detach().zero_()

    def on_step(self) -> None:
        """Notes that a step has trained the batches so far."""
        self._is_accumulating = False
        self._kept = None

    def _list_parameters(self) -> list[nn.Parameter]:
        return list(self._model.parameters()) if isinstance(self._model, nn.Module) else []

"""Reads a step's loss and tokens. Values on an accelerator are read one step late."""

from torch import Tensor

from learner_client.model.devices import LateCopy, has_streams


class LateNumber:
    """A number that the loop passes once per step, and that a device may still be computing."""

    def __init__(self) -> None:
        self._copy: LateCopy | None = None

    def read(self, value: float | Tensor | None) -> float | None:
        """Returns a value on the host at once, and starts to copy a value on an accelerator.

        For a value on an accelerator, or None, it returns the value that the previous call began to
        copy, or None if there was no such copy.
        """
        earlier = self._copy
        self._copy = None
        if isinstance(value, Tensor) and value.requires_grad:
            value = value.detach()
        if isinstance(value, Tensor) and _is_read_late(value):
            whole = value.full_tensor() if hasattr(value, "full_tensor") else value
            self._copy = LateCopy([whole])
        elif value is not None:
            return float(value)
        return None if earlier is None else float(earlier.result()[0])


class StepReadings:
    """The tokens and the loss that each inner step reports."""

    def __init__(self) -> None:
        self._tokens = LateNumber()
        self._loss = LateNumber()

    def read(self, tokens: int | Tensor, loss: float | Tensor | None) -> tuple[int, float | None]:
        """Returns the tokens and the loss to report, given the values that the loop passed.

        A token count on an accelerator arrives one step late. The first step reads its count at
        once, because a step without tokens would have no weight. That count is thus reported twice,
        and the last step's count never.
        """
        known = self._tokens.read(tokens)
        # A float, such as the sum of a mask, would fail in the report and look like an outage.
        return int(tokens if known is None else known), self._loss.read(loss)


def _is_read_late(value: Tensor) -> bool:
    return not value.is_cpu and has_streams(value.device) and value.numel() == 1

"""Reads a step's loss and tokens. Those that lie on an accelerator are read one step late."""

from __future__ import annotations

from torch import Tensor

from learner_client.model.devices import LateCopy, has_streams


class LateNumber:
    """A number that a loop gives once per step, and that its device may have yet to compute."""

    def __init__(self) -> None:
        self._copy: LateCopy | None = None

    def read(self, value: float | Tensor | None) -> float | None:
        """Takes this step's value, and returns the newest that is known and was not yet returned.

        That is the value itself if it is on the host, and otherwise that of the call before.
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
        """Takes what the loop has given for a step, and returns what the step reports.

        A step without tokens would have no weight, so the first late count is also read at once.
        It then counts twice, in place of the last one, which no step reports.
        """
        known = self._tokens.read(tokens)
        # A float, such as the sum of a mask, would fail in the report and look like an outage.
        return int(tokens if known is None else known), self._loss.read(loss)


def _is_read_late(value: Tensor) -> bool:
    return not value.is_cpu and has_streams(value.device) and value.numel() == 1

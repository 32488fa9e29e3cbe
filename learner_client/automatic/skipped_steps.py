"""Notices a loop that goes on training but takes no inner step, as under a ``GradScaler``."""

from __future__ import annotations

import math
from collections import deque
from typing import Final

from torch import Tensor, nn

from decoupled_diloco.errors import Reason
from learner_client.model.tensors import local_tensor
from learner_client.services.script import Guess, Script

_LOOK_AFTER_STEPS: Final = 3
_LOOK_AFTER_START_S: Final = 60.0
_HOPELESS_STEPS: Final = 50
"""A loss scaler halves its scale at each skip, so it needs at most about 32 to find one."""

_READ_EVERY_S: Final = 30.0
"""The values of an accumulation are rarely read, because that waits for the GPU."""


class SkippedSteps(Guess):
    """Times how long a loop has been training without an inner step.

    Training shows as new gradients, recorded losses or batches, in the model's mode of its last
    step. The watchdog's thread looks for these signs, and only once a step is overdue. A healthy
    loop therefore pays nothing. All times are in seconds.
    """

    name = "skipped_steps"

    def __init__(self, script: Script) -> None:
        super().__init__(script)
        self._activity = script.watchdog.activity
        # Only an ``nn.Module`` shows its gradients.
        self._model = script.model if isinstance(script.model, nn.Module) else None
        self._parameters: list[Tensor] = []
        self._was_training = False
        self._step_times_s: deque[float] = deque(maxlen=3)
        self._has_begun = False
        self._begin_step()

    def _begin_step(self) -> None:
        self._num_trained = -1
        self._gradient_versions: dict[int, int] = {}
        """By the id of each gradient at the last poll, PyTorch's count of its in-place changes."""
        self._since_step_s = 0.0
        self._trained_at_s = 0.0
        self._longest_gap_s = 0.0
        self._read_at_s = 0.0
        self._num_discards = 0
        self._has_grown = False
        self._has_overflowed = False

    def on_join(self) -> None:
        """Lets the watchdog time the skipped steps."""
        if self._model is not None:
            self._parameters = [x for x in self._model.parameters() if x.is_leaf]
        self.before_step()
        self.script.watchdog.skips = self

    def before_step(self) -> None:
        """Notes the mode in which the model trains."""
        self._was_training = self._model is not None and self._model.training

    def on_tick(self, tick_s: float, *, has_stepped: bool) -> None:
        """Adds time that has passed outside an intended pause. The first tick is the start."""
        self._since_step_s += tick_s
        if has_stepped:
            if self._has_begun:
                self._step_times_s.append(self._since_step_s)
            self._has_begun = True
            self._begin_step()
        elif self._is_overdue() and self._poll_training():
            gap_s = self._since_step_s - self._trained_at_s
            self._trained_at_s = self._since_step_s
            self._longest_gap_s = max(self._longest_gap_s, gap_s)
            # A loop that zeroes its gradients in place seems to accumulate them too.
            if self.is_accumulating and self.seconds >= self._read_at_s + _READ_EVERY_S:
                self._read_at_s = self.seconds
                self._has_overflowed = not self._are_finite()

    @property
    def seconds(self) -> float:
        """The training since the last step, without its longest gap, which may be an evaluation."""
        return self._trained_at_s - self._longest_gap_s

    @property
    def is_accumulating(self) -> bool:
        """Whether the loop seems to accumulate gradients rather than to skip steps.

        They then change in place, stay finite, and were freed at most once, after the last step.
        """
        return self._has_grown and self._num_discards <= 1 and not self._has_overflowed

    def are_hopeless(self) -> bool:
        """Whether far more steps were skipped than a scaler needs, and values are still not finite.

        It is False before the first step, because a restart would change nothing then.
        """
        if not self._step_times_s or self.seconds < _HOPELESS_STEPS * min(self._step_times_s):
            return False
        return not self._are_finite()

    def give_up(self) -> bool:
        """Warns and returns True if the steps `are_hopeless`."""
        if are_hopeless := self.are_hopeless():
            self.warn(
                Reason.STALLED,
                f"every step for {self.seconds:.0f} s was skipped, and the loss or the gradients "
                "are not finite, so the process exits to be restarted from the fleet's weights. If "
                "this repeats, check its hardware and data, or train in bf16",
            )
        return are_hopeless

    def _are_finite(self) -> bool:
        gradients = (local_tensor(x) for p in self._parameters if (x := p.grad) is not None)
        return math.isfinite(self._activity.loss) and all(x.sum().isfinite() for x in gradients)

    def _is_overdue(self) -> bool:
        due_s = (
            _LOOK_AFTER_STEPS * min(self._step_times_s)
            if self._step_times_s
            else _LOOK_AFTER_START_S
        )
        return self._since_step_s >= due_s

    def _poll_training(self) -> bool:
        """Returns whether the loop has trained since the last poll. Notes how gradients changed."""
        if self._was_training and self._model is not None and not self._model.training:
            return False
        gradients = (x for p in self._parameters if (x := p.grad) is not None)
        versions = {id(x): local_tensor(x)._version for x in gradients}
        num_trained = self._activity.num_trained
        before = self._gradient_versions
        has_trained = num_trained != self._num_trained or versions != before
        self._num_trained = num_trained
        self._gradient_versions = versions
        changes = [versions.get(key, -1) - version for key, version in before.items()]
        self._has_grown |= any(x > 0 for x in changes)
        self._num_discards += any(x < 0 for x in changes)
        return has_trained

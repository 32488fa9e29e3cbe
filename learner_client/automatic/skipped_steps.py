"""Notices a loop that goes on training but takes no inner step, as under a ``GradScaler``.

The script's side leaves *signs* of training in a `_Step`: at each batch, at each recorded loss, and
from a hook whenever the backward pass has written one of a few gradients. Once the step is overdue,
it also notes whether those values are finite. The watchdog's thread times the signs. It reads only
these plain notes, because reading a gradient while the backward pass replaces it corrupts the heap.
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Final

import torch
from torch import Tensor, nn

from decoupled_diloco.errors import Reason
from learner_client.model import devices
from learner_client.model.tensors import local_tensor
from learner_client.services.script import Guess, Script

_LOOK_AFTER_STEPS: Final = 3
_LOOK_AFTER_START_S: Final = 60.0
_HOPELESS_STEPS: Final = 50
"""A loss scaler halves its scale at each skip, so it needs at most about 32 to find one."""

_READ_EVERY_S: Final = 1.0
"""Values are read no more often than this, because that waits for the GPU."""

_NUM_HOOKED: Final = 4
"""A loss that is not finite spoils nearly all gradients, so a few of them stand for the others."""

_LOSS: Final = 0
"""The key of the loss in a `_Step`. A gradient's key is the id of its parameter."""


@dataclass
class _Step:
    """The time since the last inner step. The script's side writes the first group of fields."""

    num_signs: int = 0
    versions: dict[int, int] = field(default_factory=dict)
    """PyTorch's count of each gradient's in-place changes."""
    discards: Counter[int] = field(default_factory=Counter)
    was_read_at_s: dict[int, float] = field(default_factory=dict)
    not_finite: set[int] = field(default_factory=set)
    has_grown: bool = False
    is_discarding: bool = False

    is_overdue: bool = False
    elapsed_s: float = 0.0
    num_timed_signs: int = 0
    trained_at_s: float = 0.0
    longest_gap_s: float = 0.0


class SkippedSteps(Guess):
    """Times how long a loop has been training without an inner step. All times are in seconds.

    Only signs in the model's mode of its last step count, so that an evaluation does not.
    """

    name = "skipped_steps"

    def __init__(self, script: Script) -> None:
        super().__init__(script)
        # Only an ``nn.Module`` shows its gradients.
        self._model = script.model if isinstance(script.model, nn.Module) else None
        self._hooks = contextlib.ExitStack()
        self._was_training = False
        self._step_times_s: deque[float] = deque(maxlen=3)
        self._has_begun = False
        self._step = _Step()

    # -- on the script's side --------------------------------------------------------------

    def on_join(self) -> None:
        """Hooks a few evenly spaced parameters, and lets the watchdog time the skipped steps."""
        parameters = () if self._model is None else self._model.parameters()
        trained = [each for each in parameters if each.is_leaf and each.requires_grad]
        for parameter in trained[:: 1 + len(trained) // _NUM_HOOKED]:
            hook = parameter.register_post_accumulate_grad_hook(self._on_gradient)  # type: ignore[no-untyped-call]
            self._hooks.enter_context(hook)
        self.before_step()
        self.script.watchdog.skips = self

    def before_step(self) -> None:
        """Notes the mode in which the model trains."""
        self._was_training = self._model is not None and self._model.training

    def on_leave(self) -> None:
        """Removes the hooks."""
        self._hooks.close()

    def on_iteration(self, loss: float | Tensor | None) -> None:
        """Counts a batch or a recorded loss that came while gradients were enabled."""
        step = self._count_sign()
        if step is not None and loss is not None:
            _read(step, _LOSS, loss)

    def _on_gradient(self, parameter: Tensor) -> None:
        """Runs inside the backward pass, which has just written this parameter's gradient."""
        if torch.compiler.is_compiling() or (step := self._count_sign()) is None:
            return
        if (gradient := parameter.grad) is None:  # An earlier hook has consumed it.
            return
        key = id(parameter)
        version = local_tensor(gradient)._version
        if version > step.versions.get(key, math.inf):
            step.has_grown = True
        elif key in step.versions:
            step.discards[key] += 1
            step.is_discarding |= step.discards[key] > 1
        step.versions[key] = version
        _read(step, key, gradient)

    def _count_sign(self) -> _Step | None:
        """Counts a sign of training, and returns the step if it is overdue."""
        if self._was_training and self._model is not None and not self._model.training:
            return None
        step = self._step  # If the watchdog replaces it meanwhile, only this sign is lost.
        step.num_signs += 1
        return step if step.is_overdue else None

    # -- on the watchdog's thread ----------------------------------------------------------

    def on_tick(self, tick_s: float, *, has_stepped: bool) -> None:
        """Adds time that has passed outside an intended pause. The first tick is the start."""
        step = self._step
        step.elapsed_s += tick_s
        if has_stepped:
            if self._has_begun:
                self._step_times_s.append(step.elapsed_s)
            self._has_begun = True
            self._step = _Step()
            return
        step.is_overdue = step.elapsed_s >= self._due_after_s
        if step.is_overdue and step.num_timed_signs != step.num_signs:
            step.num_timed_signs = step.num_signs
            step.longest_gap_s = max(step.longest_gap_s, step.elapsed_s - step.trained_at_s)
            step.trained_at_s = step.elapsed_s

    @property
    def _due_after_s(self) -> float:
        if not self._step_times_s:
            return _LOOK_AFTER_START_S
        return _LOOK_AFTER_STEPS * min(self._step_times_s)

    @property
    def seconds(self) -> float:
        """The training since the last step, without its longest gap, which may be an evaluation."""
        return self._step.trained_at_s - self._step.longest_gap_s

    @property
    def is_accumulating(self) -> bool:
        """Whether the loop seems to accumulate gradients rather than to skip steps.

        They then change in place, and were freed at most once, after the last step. They also stay
        finite, which tells them from gradients that a skipping loop zeroes in place.
        """
        step = self._step
        return step.has_grown and not step.is_discarding and not step.not_finite

    def are_hopeless(self) -> bool:
        """Whether far more steps were skipped than a scaler needs, and values are still not finite.

        It is False before the first step, because a restart would change nothing then.
        """
        if not self._step_times_s or self.seconds < _HOPELESS_STEPS * min(self._step_times_s):
            return False
        return bool(self._step.not_finite)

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


def _read(step: _Step, key: int, values: float | Tensor) -> None:
    """Notes whether the values are finite, unless they were read a moment ago."""
    is_fresh = step.elapsed_s < step.was_read_at_s.get(key, -math.inf) + _READ_EVERY_S
    if is_fresh or devices.is_capturing():  # A wait would break the capture of a CUDA graph.
        return
    step.was_read_at_s[key] = step.elapsed_s
    if math.isfinite(local_tensor(values).sum() if isinstance(values, Tensor) else values):
        step.not_finite.discard(key)
    else:
        step.not_finite.add(key)

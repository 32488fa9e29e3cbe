"""Detects a training loop that undoes the fleet's updates.

The learner writes each update into the model's parameters. An optimizer with a hidden copy of the
weights overwrites the parameters at its next step, so the learner would train alone without any
sign.
"""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from decoupled_diloco.errors import conflict
from learner_client.model.devices import LateCopy
from learner_client.model.parameters import ModuleParameters
from learner_client.model.regions import Regions, WeightObserver
from learner_client.model.tensors import local_tensor, sample_of
from learner_client.model.views import is_source

_MIN_ELEMENTS: Final = 8
_SMALL: Final = 0.25
"""A distance below this share of the update's length counts as small."""
_FEW_STEPS: Final = 3
"""An element that is this many steps from a value, or fewer, counts as being there."""
_MAX_UNDONE: Final = 3
_MIN_PROOFS: Final = 2
_MAX_PAUSE_STEPS: Final = 64


class UndoneUpdates(WeightObserver):
    """Runs a `SurvivalCheck` on the largest trained tensor of the fragments that are written."""

    def __init__(self, parameters: ModuleParameters) -> None:
        self._named = parameters.named
        self._check = SurvivalCheck()

    @contextlib.contextmanager
    def around_write(self, fragment: int, regions: Regions) -> Iterator[None]:
        """Samples the largest trained tensor before and after the write, if a check is due."""
        named = self._named
        held = ((region, named[region[0]]) for region in regions.by_size)
        largest = next(
            (region for region, tensor in held if tensor.requires_grad and is_source(tensor)), None
        )
        if largest is not None:
            name, index = largest
            self._check.before_write(
                fragment, regions.names, name, lambda: local_tensor(named[name])[index]
            )
        yield
        self._check.after_write()

    def on_step(self) -> bool:
        """Continues the check, and raises its error."""
        self._check.on_step()
        return False


@dataclass(slots=True)
class _Probe:
    """Samples of one tensor: before an update, after it, and after each of the next two steps."""

    fragment: int
    name: str
    read: Callable[[], Tensor]
    samples: list[LateCopy]

    def take_sample(self) -> None:
        self.samples.append(LateCopy([sample_of(self.read())]))


@dataclass(slots=True)
class _Streak:
    """The reverted updates of one region since the last that survived; ``update`` is the newest."""

    update: Tensor
    length: int = 0
    num_proofs: int = 0


class SurvivalCheck:
    """Follows a few hundred elements of one update at a time through the next two steps.

    An update was *reverted* if the first step jumps back to the old values and the second step is
    small. An ordinary step may also lead back to them, but then the next one is as long. A
    constraint on the weights reverts updates too, so the error needs proof that the loop
    remembers the old values; see `_were_remembered`.

    While updates survive, the checks become rare. On an accelerator, each ends one step later.
    """

    def __init__(self) -> None:
        self._probe: _Probe | None = None
        self._pending: _Probe | None = None
        self._streaks: dict[tuple[int, str], _Streak] = {}
        self._pause_steps = 0
        self._steps_to_next_check = 0

    def before_write(
        self, fragment: int, names: set[str], name: str, read: Callable[[], Tensor]
    ) -> None:
        """Begins a check of the parameter ``name``, whose region ``read`` returns, if one is due.

        ``names`` are all parameters of the fragment that is about to be written.
        """
        if self._probe is not None and self._probe.name in names:
            self._probe = None
        is_due = self._probe is None and self._steps_to_next_check <= 0
        if is_due and read().numel() >= _MIN_ELEMENTS:
            self._probe = _Probe(fragment, name, read, [])
            self._probe.take_sample()

    def after_write(self) -> None:
        """Notes the values that were written."""
        if self._probe is not None and len(self._probe.samples) == 1:
            self._probe.take_sample()

    def on_step(self) -> None:
        """Continues the check after an inner step, before its updates are written.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` once several updates of one tensor were undone in a row.
        """
        self._steps_to_next_check -= 1
        if (late := self._pending) is not None:
            self._pending = None
            self._judge(late)
        if (probe := self._probe) is None:
            return
        probe.take_sample()
        if len(probe.samples) < 4:
            return
        self._probe = None
        if probe.samples[-1].is_late:
            self._pending = probe
            self._steps_to_next_check = self._pause_steps
        else:
            self._judge(probe)

    def _judge(self, probe: _Probe) -> None:
        """Extends or ends the streak of a complete probe's tensor. A proven one raises."""
        samples = torch.stack([x.result()[0].float() for x in probe.samples])
        old, new, first, second = samples
        update, from_old, next_step = _norms(new - old, first - old, second - first)
        streak = self._streaks.get(key := (probe.fragment, probe.name))
        if from_old < _SMALL * update and next_step < _SMALL * update:
            streak = self._streaks.setdefault(key, _Streak(new - old))
            streak.length += 1
            streak.num_proofs += _were_remembered(samples, streak.update)
            streak.update = new - old
        elif from_old > 2 * _SMALL * update:
            self._streaks.pop(key, None)
            streak = None
        self._pause_steps = 0 if self._streaks else min(self._pause_steps + 1, _MAX_PAUSE_STEPS)
        self._steps_to_next_check = self._pause_steps
        if streak and streak.length >= _MAX_UNDONE and streak.num_proofs >= _MIN_PROOFS:
            raise conflict(
                f"the training step undid {_MAX_UNDONE} updates of {probe.name!r} in a row, so "
                "this learner does not train with the fleet. The optimizer or the loop keeps its "
                "own copy of the weights: give the Learner the optimizer, or name the copies with "
                "weight_copies=... (docs/training-loop.md). If this is intended, pass "
                "check_updates=False",
                tensor=probe.name,
            )


def _were_remembered(samples: Tensor, earlier: Tensor) -> bool:
    """Whether a step has restored values that it could not have computed from the new ones.

    A constraint needs no memory to put an element back to zero or to a bound, or to rescale rows.
    Nor does it to revert the same direction every time: that of its own first change, around which
    the fleet's momentum swings. The rest of an update would pass through a constraint.

    Args:
        samples: those of a `_Probe`, stacked: [4, ...].
        earlier: the previous reverted update of the same elements.
    """
    old, _, first, second = samples
    step = (second - first).abs()
    reach = _FEW_STEPS * torch.maximum(step, step.square().mean().sqrt())
    # Only elements away from zero and from both extremes can be free of a constraint.
    is_free = torch.stack([old, old - old.min(), old - old.max()]).abs().amin(dim=0) > reach
    old, new, first, second = samples * is_free
    axes = [dim for dim, size in enumerate(old.shape) if size > 1]
    unexplained = [
        _project_out(new - old, earlier * is_free),
        *(_project_out(old, new, dim) for dim in axes),
    ]
    from_old, next_step = _norms(first - old, second - first)
    return (
        int(is_free.sum()) >= _MIN_ELEMENTS
        and from_old <= _FEW_STEPS * next_step
        and 2 * max(from_old, next_step) < min(_norms(*unexplained))
    )


def _project_out(tensor: Tensor, direction: Tensor, dim: int | None = None) -> Tensor:
    """Subtracts the closest multiple of a direction, separately for each row along ``dim``."""
    scale = (tensor * direction).sum(dim, keepdim=True) / direction.square().sum(dim, keepdim=True)
    return tensor - scale.nan_to_num() * direction


def _norms(*moves: Tensor) -> list[float]:
    return [float(x.norm()) for x in moves]

"""Reads and sets the internals of learning-rate schedulers, to save them and to drive them."""

import functools
import sys
from collections.abc import Iterable
from typing import Any, Final

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, SequentialLR

from learner_client.private_names import has_names, log_warning

_log_once: Final = functools.cache(log_warning)


def plain_scheduler[T](given: T) -> T:
    """Returns the scheduler inside Accelerate's wrapper, and any other object unchanged."""
    wrapper: Any = getattr(sys.modules.get("accelerate.scheduler"), "AcceleratedScheduler", ())
    while isinstance(given, wrapper):
        given = given.scheduler
    return given


def parts_of(scheduler: object) -> list[LRScheduler]:
    """Returns the schedulers inside a composite one; none if this PyTorch version hides them."""
    if not isinstance(scheduler, SequentialLR | ChainedScheduler):
        return list(getattr(scheduler, "_schedulers", ()))
    names = ["_schedulers", *(["_milestones"] if isinstance(scheduler, SequentialLR) else [])]
    without = f"a {type(scheduler).__name__} is not fitted to the run"
    if not has_names(scheduler, names, "torch", without=without, warn=_log_once):
        return []
    return list(scheduler._schedulers)


def step_of(scheduler: LRScheduler) -> int:
    """Returns the steps that a scheduler has taken. A chain leaves the counting to its parts."""
    if isinstance(scheduler, ChainedScheduler):
        return next(map(step_of, parts_of(scheduler)), 0)
    return scheduler.last_epoch


def rates_of(optimizer: Optimizer) -> list[float]:
    """Returns the rate of each parameter group."""
    return [float(group["lr"]) for group in optimizer.param_groups]


def apply_rates(scheduler: LRScheduler) -> None:
    """Sets the optimizer's rates, from which most schedulers compute the next ones."""
    set_rates(scheduler.optimizer, scheduler.get_last_lr())


def set_rates(optimizer: Optimizer, rates: Iterable[float | torch.Tensor]) -> None:
    """Sets the rate of each parameter group."""
    for group, rate in zip(optimizer.param_groups, rates, strict=False):
        # A rate that is a tensor keeps its identity, for compiled and captured steps.
        group["lr"] = group["lr"].fill_(rate) if torch.is_tensor(group["lr"]) else rate

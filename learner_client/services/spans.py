"""Reads the length and the phases of a schedule from the arguments of its scheduler."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from torch.optim import lr_scheduler as schedulers
from torch.optim.lr_scheduler import LRScheduler

from learner_client.checkpoint.schedulers import parts_of
from learner_client.core.schedule import Span

_LIBRARIES: Final = ("transformers", "torchtitan")
"""Libraries whose schedule functions keep the arguments with which the script created them."""

Factor = Callable[[int], float]
"""The function of a ``LambdaLR``."""

InferSpan = Callable[[Factor, int | None], Span | None]
"""Infers the phases from a script's own function and the steps within the trainer's limit."""


def stated_span(
    scheduler: LRScheduler, trainer_steps: int | None = None, infer: InferSpan | None = None
) -> Span | None:
    """Returns the phases of a schedule, or None if it is endless or its end is unknown.

    Args:
        scheduler: a scheduler that is a function of a step count.
        trainer_steps: the scheduler's steps within the trainer's own limit. Only for ``infer``.
        infer: returns the phases of a function that states none.
    """
    if is_deepspeeds(scheduler) and hasattr(scheduler, "total_num_steps"):
        return Span(scheduler.total_num_steps, getattr(scheduler, "warmup_num_steps", 0))
    match scheduler:
        case schedulers.CosineAnnealingLR():
            return Span(scheduler.T_max)
        case schedulers.OneCycleLR():
            return Span(scheduler.total_steps - 1)
        case schedulers.PolynomialLR():
            return Span(scheduler.total_iters)
        case schedulers.LinearLR() if scheduler.end_factor < scheduler.start_factor:
            return Span(scheduler.total_iters)
        case schedulers.LambdaLR():
            spans = (_span_of_function(x, trainer_steps, infer) for x in scheduler.lr_lambdas)
            return next(filter(None, spans), None)
        case schedulers.SequentialLR() if parts_of(scheduler):
            return _span_of_sequence(scheduler, trainer_steps, infer)
        case schedulers.ChainedScheduler():
            parts = [(x, stated_span(x, trainer_steps, infer)) for x in parts_of(scheduler)]
            lengths = [span.length for _, span in parts if span is not None]
            warmups = [getattr(x, "total_iters", 0) for x, span in parts if span is None]
            return Span(max(lengths), max(warmups, default=0)) if lengths else None
    return None


def _span_of_function(
    factor: Factor, trainer_steps: int | None, infer: InferSpan | None
) -> Span | None:
    stated = span_in_keywords(factor) if _is_of_library(factor) else None
    return infer(factor, trainer_steps) if infer and not stated else stated


def _span_of_sequence(
    sequence: schedulers.SequentialLR, trainer_steps: int | None, infer: InferSpan | None
) -> Span | None:
    starts = [0, *sequence._milestones]
    rest = None if trainer_steps is None else trainer_steps - starts[-1]
    last = stated_span(sequence._schedulers[-1], rest, infer)
    if last is None or len(starts) == 1:
        return last
    length = starts[-1] + last.length
    match len(starts), sequence._schedulers[0]:
        case 2, schedulers.ConstantLR(factor=1):
            return Span(length, cooldown=last.length)
        case 2, _:
            return Span(length, starts[1])
    return Span(length, starts[1], last.length)


def span_in_keywords(factor: Factor) -> Span | None:
    """Reads the lengths that transformers and torchtitan bind to their partial functions."""
    known = getattr(factor, "keywords", {})
    warmup = known.get("num_warmup_steps", 0)
    if "num_training_steps" in known:
        return Span(known["num_training_steps"], warmup)
    if "num_stable_steps" in known:
        cooldown = known["num_decay_steps"]
        return Span(warmup + max(known["num_stable_steps"], 0) + cooldown, warmup, cooldown)
    if {"warmup_steps", "stable_steps", "decay_steps"} <= known.keys():
        # torchtitan's decay is a ratio of the whole, so it stretches with the constant phase.
        warmup = known["warmup_steps"]
        return Span(warmup + known["stable_steps"] + known["decay_steps"] - 1, warmup)
    return None


def _is_of_library(factor: Factor) -> bool:
    module = getattr(getattr(factor, "func", factor), "__module__", None) or ""
    return module.partition(".")[0] in _LIBRARIES


def has_own_function(scheduler: LRScheduler) -> bool:
    """Whether a schedule ends in a function of the script, which shows no length."""
    if isinstance(scheduler, schedulers.LambdaLR):
        return not all(map(_is_of_library, scheduler.lr_lambdas))
    parts = parts_of(scheduler)
    is_sequence = isinstance(scheduler, schedulers.SequentialLR)
    return any(map(has_own_function, parts[-1:] if is_sequence else parts))


def is_deepspeeds(scheduler: object) -> bool:
    """Whether a scheduler is DeepSpeed's: no ``LRScheduler``, and a function of the step alone."""
    return any(x.__module__ == "deepspeed.runtime.lr_schedules" for x in type(scheduler).__mro__)

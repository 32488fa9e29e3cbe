"""Reads the length and the phases of a schedule from the arguments of its scheduler."""

import bisect
import itertools
from collections.abc import Callable
from typing import Final

from torch.optim import lr_scheduler as schedulers
from torch.optim.lr_scheduler import LRScheduler

from learner_client.checkpoint.schedulers import parts_of, plain_scheduler
from learner_client.core.schedule import Span

_NEGLIGIBLE: Final = 1e-3
"""A schedule that ends above this fraction of its peak rate may be meant to stay there."""
_NUM_PROBES: Final = 256

Factor = Callable[[int], float]
"""The function of a ``LambdaLR``."""

DEEPSPEED_MODULE = "deepspeed.runtime.lr_schedules"


def span_of(scheduler: LRScheduler, trainer_steps: int | None = None) -> Span | None:
    """Returns the phases of a schedule, or None if it is endless or its end is unknown.

    Args:
        scheduler: a scheduler that is a function of a step count.
        trainer_steps: the scheduler's steps within the trainer's own limit. With them, a function
            that states no length is taken to end there if it decays until then.
    """
    scheduler = plain_scheduler(scheduler)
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
            spans = (_span_of_function(x, trainer_steps) for x in scheduler.lr_lambdas)
            return next(filter(None, spans), None)
        case schedulers.SequentialLR() if parts_of(scheduler):
            return _span_of_sequence(scheduler, trainer_steps)
        case schedulers.ChainedScheduler():
            parts = [(x, span_of(x, trainer_steps)) for x in parts_of(scheduler)]
            lengths = [span.length for _, span in parts if span is not None]
            warmups = [getattr(x, "total_iters", 0) for x, span in parts if span is None]
            return Span(max(lengths), max(warmups, default=0)) if lengths else None
    return None


def find_end(scheduler: LRScheduler, limit: int) -> int:
    """Returns a schedule's length, or the step at which a function has decayed before ``limit``.

    Returns 0 if it finds neither.
    """
    if span := span_of(scheduler):
        return span.length
    if not isinstance(scheduler, schedulers.LambdaLR):
        return 0
    steps = sorted({int(limit ** (number / _NUM_PROBES)) for number in range(_NUM_PROBES)})
    has_decayed = False
    for before, step in itertools.pairwise(steps):
        try:
            old, new = (scheduler.lr_lambdas[0](x) for x in (before, step))
            # After its end, a decay stays constant, falls below 0, or rises again.
            if has_decayed and (new >= old or old <= 0):
                return before
            # A single drop is a milestone, and no decay.
            has_decayed = new < old < scheduler.lr_lambdas[0](before - 1)
        except Exception:  # The script's function may fail beyond its end.
            return before
    return 0


def _span_of_function(factor: Factor, trainer_steps: int | None) -> Span | None:
    if stated := _span_in_keywords(factor):
        return stated
    if trainer_steps is None or trainer_steps < 1:
        return None
    # Assume that any other function ends at the trainer's limit if it is still high halfway there
    # and has decayed at the limit. This excludes shorter schedules and inverse square roots.
    end = trainer_steps - 1
    early, middle, late, last = (factor(int(part * end)) for part in (0.1, 0.5, 0.75, 1.0))
    is_high_halfway = middle >= 0.2 * early
    has_decayed = middle >= late >= last and last < 0.5 * middle
    if not (is_high_halfway and has_decayed):
        return None
    # The warm-up ends at the first step after which the rate no longer rises.
    peak = bisect.bisect(range(end // 2), False, key=lambda step: factor(step + 1) <= factor(step))
    return Span(end, peak)


def _span_of_sequence(sequence: schedulers.SequentialLR, trainer_steps: int | None) -> Span | None:
    starts = [0, *sequence._milestones]
    rest = None if trainer_steps is None else trainer_steps - starts[-1]
    last = span_of(sequence._schedulers[-1], rest)
    if last is None or len(starts) == 1:
        return last
    length = starts[-1] + last.length
    match len(starts), sequence._schedulers[0]:
        case 2, schedulers.ConstantLR(factor=1):
            return Span(length, cooldown=last.length)
        case 2, _:
            return Span(length, starts[1])
    return Span(length, starts[1], last.length)


def _span_in_keywords(factor: Factor) -> Span | None:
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


def is_spent(scheduler: LRScheduler, step: int) -> bool:
    """Whether a schedule has decayed to nothing by a step, so that it cannot be meant to go on."""
    if (phases := span_of(scheduler)) is not None and step < phases.length:
        return False
    match scheduler:
        case schedulers.CosineAnnealingLR():
            return bool(scheduler.eta_min <= _NEGLIGIBLE * max(scheduler.base_lrs))
        case schedulers.LinearLR():
            return scheduler.end_factor <= _NEGLIGIBLE
        case schedulers.LambdaLR() if phases is not None:
            return all(factor(phases.length) <= _NEGLIGIBLE for factor in scheduler.lr_lambdas)
        case schedulers.LambdaLR():  # A second warm-up would have left 0 after one step.
            return all(factor(x) <= 0 for x in (step, step + 1) for factor in scheduler.lr_lambdas)
        case schedulers.SequentialLR() if parts_of(scheduler):
            rest = step - max(scheduler._milestones, default=0)
            return rest > 0 and is_spent(scheduler._schedulers[-1], rest)
    return isinstance(scheduler, schedulers.OneCycleLR | schedulers.PolynomialLR)


def is_deepspeeds(scheduler: object) -> bool:
    """Whether a scheduler is DeepSpeed's: no ``LRScheduler``, and a function of the step alone."""
    return any(x.__module__ == DEEPSPEED_MODULE for x in type(scheduler).__mro__)

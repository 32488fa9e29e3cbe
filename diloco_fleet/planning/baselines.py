"""Synchronous baselines, on the same chips, links and failures as the simulated fleet.

These are models and run none of this project's training code. Each planned learner stands for a
datacenter in a ring. Learner crashes, scavenging and hub faults are not modelled.
"""

import dataclasses
import itertools
import math
from array import array
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import numpy as np

from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.model import FleetModel
from diloco_fleet.planning.outages import stretches
from diloco_fleet.planning.timeline import Availability, StepClock, StepTimes, source, summarize

_BACKWARD_SHARE: Final = 2 / 3


def all_reduce_s(model: FleetModel, bits: float, num_sites: int) -> float:
    """Returns the seconds of a ring all-reduce: 2 (D - 1) hops of ``bits`` / D each."""
    return 2 * (num_sites - 1) * (model.transfer_s(bits / num_sites) + model.latency)


def data_parallel(model: FleetModel, run: RunSettings, *, elastic: bool) -> Availability:
    """Models one job on all chips, which stops on any failure and waits for the slowest site.

    Gradients are reduced in bf16, starting with the backward pass.
    """
    sites = [StepTimes(model, index, run.num_learners) for index in range(run.num_learners)]
    reduce_s = all_reduce_s(model, model.fragment_bits("bf16", 1), len(sites))

    def whole_step_s(compute_s: float) -> float:
        return compute_s + max(reduce_s - _BACKWARD_SHARE * compute_s, 0.0)

    step_s = min(whole_step_s(model.step), model.duration)
    job = dataclasses.replace(model, elastic=elastic, step=step_s)
    stepping = list(stretches(job, model.chips, model.duration, source(model, "failures")))
    clock = StepClock(stepping)
    now = 0.0
    useful_s = 0.0
    while now < math.inf:
        seconds = [site.draw(now) for site in sites]
        now, share = clock.step(now, whole_step_s(max(seconds)))
        useful_s += share * sum(seconds) / len(sites)
    intervals = np.array([(x.begin_s, x.end_s) for x in stepping])
    return summarize(useful_s / model.duration, intervals, model.duration)


def diloco(model: FleetModel, run: RunSettings, *, streaming: bool) -> Availability:
    """Models islands that fail independently but merge only after all reach the same step.

    Synchronous DiLoCo blocks every H steps to reduce the whole model. Streaming DiLoCo reduces one
    of P fragments at a time and waits for the result tau steps later.
    """
    count = run.num_learners
    interval = run.sync_interval
    num_fragments, overlap = (run.num_fragments, run.overlap) if streaming else (1, 0)
    bits = model.fragment_bits(run.codec_up, num_fragments)
    islands = [_Island(model, index, count) for index in range(count)]
    reduced = deque([0.0] * (overlap + 1), maxlen=overlap + 1)
    for step in itertools.count():
        if (needed_at := reduced[0]) >= model.duration:
            break
        ends = [island.step(needed_at) for island in islands]
        if min(ends) == math.inf:
            break
        done_at = reduced[-1]
        if due := (step + 1) * num_fragments // interval - step * num_fragments // interval:
            done_at = max(*ends, done_at) + all_reduce_s(model, due * bits, count)
        reduced.append(done_at)
    intervals = np.concatenate([island.stepping for island in islands]).reshape(-1, 2)
    useful_s = sum(island.useful_s for island in islands)
    return summarize(useful_s / count / model.duration, intervals, model.duration)


class _Island:
    def __init__(self, model: FleetModel, index: int, count: int) -> None:
        rng = source(model, "failures", index)
        self._clock = StepClock(stretches(model, model.chips / count, model.duration, rng))
        self._times = StepTimes(model, index, count)
        self._now = self.useful_s = 0.0
        self.stepping = array("d")

    def step(self, not_before: float) -> float:
        """Makes one step; returns its end, seconds."""
        begin = max(self._now, not_before)
        if begin < math.inf:
            seconds = self._times.draw(begin)
            self._now, share = self._clock.step(begin, seconds)
            if share:
                self.useful_s += share * seconds
                self.stepping.extend((self._now - seconds, self._now))
        return self._now


BASELINES: Final[Mapping[str, Callable[[FleetModel, RunSettings], Availability]]] = {
    "data-parallel": partial(data_parallel, elastic=False),
    "elastic data-parallel": partial(data_parallel, elastic=True),
    "synchronous DiLoCo": partial(diloco, streaming=False),
    "Streaming DiLoCo": partial(diloco, streaming=True),
}

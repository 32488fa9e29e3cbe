"""The loop that all systems are measured in. Needs nothing but torch.

Orders are lines of standard input; answers are lines of JSON in the file ``RANK.jsonl``.
Times are those of the monotonic clock, which all processes of a machine share.
"""

from __future__ import annotations

import importlib
import json
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import torch

from benchmarks.peers.job import OUTER_LEARNING_RATE, OUTER_MOMENTUM, TENSORS, Job
from benchmarks.speed.stand_in import StandIn

MOVE: Final = 1e-3
LEAST_COSINE: Final = 0.94
"""With the true mean. int4 both ways gives 0.97; three workers of four give 0.87."""
LEAST_COSINE_OF_INT2: Final = 0.785
"""int2 both ways with feedback gives 0.85; three workers of four then give 0.74."""
LEAST_COSINE_OF_FAST: Final = 0.8
"""Flattening turns a square matrix by a cosine of 0.9; one worker of two gives at most 0.71."""

Answer = dict[str, Any]


def outer_optimizer(parameters: Iterable[torch.Tensor]) -> torch.optim.SGD:
    """That of the synchronizer, for a peer."""
    return torch.optim.SGD(parameters, OUTER_LEARNING_RATE, OUTER_MOMENTUM, nesterov=True)


def seconds_of(call: Callable[[], object]) -> float:
    """Wall time of a call."""
    began = time.monotonic()
    call()
    return time.monotonic() - began


def _probe(model: StandIn) -> torch.Tensor:
    return torch.stack([x.detach()[-1] for x in model.matrices])


def synchronisations(
    job: Job, model: StandIn, synchronise: Callable[[], float]
) -> Iterator[Answer]:
    """Three answers to each: has trained, has synchronised, what that did to a row of each tensor.

    A worker moves every parameter by noise of its own, the same each time, so that the outer
    momentum points the way of the mean too. ``synchronise`` returns its seconds of standstill.
    """
    generator = torch.Generator().manual_seed(1 + job.rank)
    noise = torch.randn(model.matrices[0].shape, generator=generator)
    signs = torch.randn(len(model.matrices), noise.shape[1], generator=generator).sign()
    while True:
        before = _probe(model)
        for matrix, sign in zip(model.matrices, signs, strict=True):
            matrix.detach().addcmul_(noise, sign, value=MOVE)
        own = _probe(model) - before
        yield {}
        began = time.monotonic()
        still_s = synchronise()
        yield {"began": began, "ended": time.monotonic(), "still_s": still_s}
        yield {"own": own.tolist(), "moved": (_probe(model) - before).tolist()}


def least_cosine(probes: Sequence[Mapping[str, Any]]) -> float:
    """The lowest cosine between a model's move and the mean work, over workers and tensors."""
    own, moved = (torch.tensor([x[key] for x in probes]) for key in ("own", "moved"))
    return float(torch.cosine_similarity(moved, own.mean(dim=0), dim=-1).min())


def _end_with_input() -> None:
    """Takes hivemind's helper processes along, whatever has ended the benchmark."""
    poll = select.poll()
    poll.register(0, select.POLLHUP)
    poll.poll()
    os.killpg(os.getpid(), signal.SIGKILL)


def main(job: Job) -> None:
    """Joins and answers until it is killed."""
    threading.Thread(target=_end_with_input, daemon=True).start()
    model = StandIn(job.millions, TENSORS)
    for matrix in model.matrices:
        matrix.detach().zero_()
    member = importlib.import_module(f"benchmarks.peers.with_{job.system}").Member(job, model)
    answers = synchronisations(job, model, member.synchronise)
    with Path(job.folder, f"{job.rank}.jsonl").open("a") as file:
        for _ in sys.stdin:
            print(json.dumps(next(answers)), file=file, flush=True)


if __name__ == "__main__":
    main(Job(**json.loads(sys.argv[1])))

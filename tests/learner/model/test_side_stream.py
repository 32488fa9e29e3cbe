"""Side streams order their copies against training, and each call that does so is needed."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType

import pytest
import torch

from learner_client.model import side_stream
from tests.support.learner.fake_cuda import SLAB, fake_cuda

VALUES = torch.arange(2.5 * SLAB)


def to_host_after_a_slow_step(side):
    """The training stream has yet to fill the vector, and the host drops it at once."""
    flat = torch.zeros_like(VALUES)
    torch.cuda.current_stream().copy_later(flat, VALUES)
    copy = side.to_host(flat)
    del flat
    copy.read_into(out := torch.zeros_like(VALUES))
    return out


def to_device_during_a_slow_step(side, *, is_staged=True):
    """The training stream has yet to read the vector when the host drops it."""
    training, weights, update = (
        torch.cuda.current_stream(),
        torch.zeros_like(VALUES),
        VALUES.clone(),
    )
    training.copy_later(weights, -VALUES)
    if is_staged:
        side.stage(0, update)
    training.copy_later(weights, side.to_device(side.staged(0, update)))
    update.zero_()
    training.synchronize()
    return weights


def to_device_from_pageable_memory(side):
    return to_device_during_a_slow_step(side, is_staged=False)


def result_of(transfer, module):
    with fake_cuda(module):
        return transfer(module.SideStream(torch.device("cpu")))


@pytest.mark.parametrize(
    "transfer",
    [to_host_after_a_slow_step, to_device_during_a_slow_step, to_device_from_pageable_memory],
)
def test_values_arrive_however_late_the_streams_are(transfer):
    assert torch.equal(result_of(transfer, side_stream), VALUES)


def test_starting_a_transfer_does_not_wait_for_the_device():
    with fake_cuda():
        side, training = side_stream.SideStream(torch.device("cpu")), torch.cuda.current_stream()
        training.copy_later(flat := torch.zeros_like(VALUES), VALUES)
        side.to_host(flat)
        side.stage(0, VALUES)
        side.to_device(side.staged(0, VALUES))
        assert not training.has_run(1)


MUTANTS = {
    "self._outward.wait_stream(torch.cuda.current_stream(self.device))": to_host_after_a_slow_step,
    "flat.record_stream(self._outward)": to_host_after_a_slow_step,
    "done.record(self._outward)": to_host_after_a_slow_step,
    "self.wait()": to_host_after_a_slow_step,
    "training.wait_stream(self._inward)": to_device_during_a_slow_step,
    "flat.record_stream(training)": to_device_during_a_slow_step,
}
"""Each call that orders two streams, with the transfer that goes wrong without it."""


@pytest.mark.parametrize("call", MUTANTS)
def test_deleting_a_call_corrupts_a_transfer(call, monkeypatch):
    source = Path(side_stream.__file__).read_text(encoding="utf-8")
    assert source.count(call) == 1, "side_stream.py has changed; update MUTANTS"
    mutant = ModuleType("mutant")
    monkeypatch.setitem(sys.modules, mutant.__name__, mutant)  # for its dataclass
    exec(source.replace(call, "pass"), vars(mutant))
    assert not torch.equal(result_of(MUTANTS[call], mutant), VALUES)

"""A script, or every rank of an island, ends in good order after SIGTERM or a hang."""

import os
import signal
import subprocess
import sys

import pytest

from tests.support.forking.programs import hash_seed_of
from tests.support.learner.served_synchronizer import served
from tests.support.tiers import for_release

pytestmark = pytest.mark.integration

PRELUDE = """
import ctypes, faulthandler, os, signal, sys, threading, time
import torch
from learner_client import Island, Learner

faulthandler.enable()
model, rank = torch.nn.GRU(2, 2), int(os.environ["RANK"])
if os.environ["WORLD_SIZE"] == "2":
    torch.distributed.init_process_group("gloo", os.environ["RENDEZVOUS"], rank=rank, world_size=2)
    Learner = Island

def step():
    if learner.local_step == 2 and rank == int(os.environ["WORLD_SIZE"]) - 1:
        signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)
    learner.step(num_tokens=1)

def deadlock():
    mutex = ctypes.create_string_buffer(128)
    for _ in range(2):
        ctypes.CDLL(None).pthread_mutex_lock(mutex)
"""


@pytest.fixture
def run(tmp_path):
    def run(script, num_ranks=1, total=0, **variables):
        """Returns each rank's exit code and output, and the reasons with which learners left."""
        (tmp_path / "train.py").write_text(PRELUDE + script)
        with served(total_global_steps=total) as server:
            variables |= {
                "DILOCO_ADDRESS": server.address,
                "DILOCO_LEARNER_ID": "a",
                "WORLD_SIZE": str(num_ranks),
                "RENDEZVOUS": (tmp_path / "rendezvous").as_uri(),
            }
            ranks = [
                subprocess.Popen(
                    [sys.executable, tmp_path / "train.py"],
                    env=os.environ | variables | {"RANK": str(rank)} | hash_seed_of(rank),
                    stdout=subprocess.PIPE,
                    text=True,
                )
                for rank in range(num_ranks)
            ]
            try:
                outputs = [x.communicate(timeout=120)[0].strip() for x in ranks]
            except subprocess.TimeoutExpired:
                for each in ranks:
                    each.send_signal(signal.SIGABRT)  # It prints the stacks of the hang.
                    each.communicate(timeout=10)
                raise
            finally:
                for each in ranks:
                    each.kill()
        ends = [(x.returncode, output) for x, output in zip(ranks, outputs, strict=True)]
        return ends, [x.reason for x in server.service.leaves]

    return run


@pytest.mark.parametrize("num_ranks", [1, 2])
def test_sigterm_ends_the_batches_and_the_script_saves(run, num_ranks):
    script = """
with Learner(model) as learner:
    for _ in learner.batches([0]):
        step()
print("saved", learner.local_step)
"""
    assert run(script, num_ranks) == ([(-signal.SIGTERM, "saved 3")] * num_ranks, ["SIGTERM"])


STOPPED = """
with Learner(model, {options}) as learner:
    kept = learner.batches([0])
    for epoch in range({epochs}):
        for _ in {batches}:
            step()
        print("epoch", epoch)
    {last}
print("final")
"""


@pytest.mark.parametrize(
    ("num_ranks", "total", "changes", "output"),
    [
        (1, 1000, {}, "epoch 0"),
        (2, 1000, {}, "epoch 0"),
        (1, 0, {"last": "learner.adopt_published(0)"}, "epoch 0"),
        (2, 0, {"epochs": 3}, "epoch 0"),
        (1, 0, {"epochs": 3, "batches": "kept"}, "epoch 0"),
        (1, 1000, {"last": "learner.draining"}, "epoch 0 final"),
        (2, 1000, {"options": "exit_on_sigterm=False", "epochs": 2}, "epoch 0 epoch 1 final"),
    ],
)
def test_a_script_cannot_take_sigterm_for_the_end_of_training(
    run, num_ranks, total, changes, output
):
    script = STOPPED.format(
        **{"options": "", "epochs": 1, "last": "pass", "batches": "learner.batches([0])"} | changes
    )
    ends, reasons = run(script, num_ranks, total=total)
    assert [(code, text.split()) for code, text in ends] == [
        (-signal.SIGTERM, output.split())
    ] * num_ranks
    assert reasons == ["SIGTERM"]


@pytest.mark.parametrize("num_ranks", [1, *for_release(2)])
def test_a_script_that_asks_to_go_on_after_the_block_saves_its_checkpoint(run, num_ranks):
    script = """
with Learner(model, exit_on_sigterm=False) as learner:
    for _ in learner.batches([0]):
        step()
print("final" if learner.finished else "checkpoint", bool(rank or learner.state_dict()))
"""
    ends, _ = run(script, num_ranks, total=1000)
    assert ends == [(-signal.SIGTERM, "checkpoint True")] * num_ranks


def test_the_block_exits_whatever_the_code_after_it_reads(run):
    script = """
with Learner(model) as learner:
    for _ in learner.batches([0]):
        step()
print("final", len(learner.state_dict()))
"""
    assert run(script, total=1000)[0] == [(-signal.SIGTERM, "")]


@pytest.mark.parametrize("num_ranks", [1, 2])
def test_sigterm_unwinds_a_loop_that_ignores_draining(run, num_ranks):
    script = """
try:
    with Learner(model) as learner:
        while True:
            step()
finally:
    print("saved", learner.local_step)
"""
    assert run(script, num_ranks) == ([(-signal.SIGTERM, "saved 4")] * num_ranks, ["SIGTERM"])


def test_sigterm_ends_a_script_that_hangs_in_native_code(run):
    script = """
with Learner(model):
    threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGTERM)).start()
    deadlock()
"""
    assert run(script, DILOCO_STOP_TIMEOUT_S="0.1") == ([(-signal.SIGTERM, "")], ["SIGTERM"])


def test_the_step_timeout_ends_a_hang_but_no_evaluation_or_pause(run, capfd):
    script = """
model(torch.zeros(20, 2))  # The first pass reads its kernels from disk.
with Learner(model) as learner:
    step()
    end = time.monotonic() + 3
    while time.monotonic() < end:
        with torch.no_grad():
            model(torch.zeros(20, 2))
    with learner.paused():
        threading.Event().wait(3)
    print("evaluated", flush=True)
    model.register_forward_pre_hook(lambda *_: deadlock())
    model(torch.zeros(20, 2))
"""
    assert run(script, DILOCO_STEP_TIMEOUT_S="2") == ([(75, "evaluated")], [])
    log = capfd.readouterr().err
    assert "in deadlock" in log
    assert "STALLED" in log

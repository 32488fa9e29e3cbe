"""A script's passes end a run whose processes start as in Compose and the chart."""

import shlex
import sys
from contextlib import ExitStack

import grpc
import pytest
import torch
from safetensors.torch import load_file

from benchmarks.harness.process import Process
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc
from diloco_fleet.local.plan import free_ports

NUM_SAMPLES = 640
STAND_IN = "the loop gets one batch, whose step is undone"
SCRIPT = f"""
import os
import torch
from safetensors.torch import save_file
from torch.utils.data import DataLoader, IterableDataset
from learner_client import Learner

class Stream(IterableDataset):
    def __iter__(self):
        return iter(samples)

torch.manual_seed(0)
samples = torch.arange({NUM_SAMPLES})
model = torch.nn.Sequential(*[torch.nn.Linear(4, 4) for _ in range(3)])
optimizer = torch.optim.AdamW(model.parameters())
loader = DataLoader(Stream() if os.environ["KIND"] == "stream" else samples, batch_size=8)
with Learner(model, optimizer, tokens_per_step=8) as learner:
    for batch in learner.batches(loader):
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        print("samples", *batch.tolist())
save_file(model.state_dict(), os.environ["DILOCO_LEARNER_ID"] + ".safetensors")
"""


def status_at(address):
    with grpc.insecure_channel(address) as channel:
        stub = admin_pb2_grpc.AdminServiceStub(channel)
        return stub.GetStatus(admin_pb2.GetStatusRequest(), timeout=30, wait_for_ready=True)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["dataset", "stream"])
def test_all_exit_with_0_the_status_is_complete_and_the_model_is_exported(tmp_path, kind):
    address = f"127.0.0.1:{free_ports(0)[0]}"
    (tmp_path / "train.py").write_text(SCRIPT)
    command = {"DILOCO_COMMAND": shlex.join([sys.executable, "train.py"]), "KIND": kind}
    dial = (f"--address={address}", "--run-dir=run")
    with ExitStack() as stack:

        def start(name, package, *arguments, **variables):
            line = [sys.executable, "-m", f"{package}.cli", *arguments]
            return Process(stack, line, tmp_path / name, variables, cwd=tmp_path)

        def start_learner(name):
            own = (f"--learner-id={name}", "--pace=0.05")
            return start(name, "learner_client", "train", *dial, *own, **command)

        start(
            "prepare", "diloco_fleet", "prepare", dial[1], DILOCO_NUM_LEARNERS="2", **command
        ).finish()
        files = ("--config=run/synchronizer.toml", "--trainer-json-file=run/trainer.json")
        hub = start("hub", "synchronizer_server", "serve", dial[0], "--store=store", *files)
        evaluator = start("evaluator", "learner_client", "evaluate", *dial)
        learners = [start_learner(name) for name in "ab"]
        if kind == "dataset":
            hub.wait_until(lambda: status_at(address).seconds_left > 0, "a time that is left")
        outputs = [x.finish() for x in learners]
        evaluator.finish()
        status = status_at(address)
        # A learner that starts after the end, as with another `up`, trains nothing.
        assert STAND_IN in start_learner("c").finish()

    lines = [line.split() for x in outputs if STAND_IN not in x for line in x.splitlines()]
    trained = [int(x) for line in lines if line[:1] == ["samples"] for x in line[1:]]
    assert sorted(trained) == list(range(NUM_SAMPLES))
    assert status.state == "complete"
    assert status.data.num_free <= NUM_SAMPLES
    expected = (NUM_SAMPLES, NUM_SAMPLES) if kind == "dataset" else (NUM_SAMPLES // 8, 0)
    assert (status.passes.num_samples, status.data.sources[-1].length) == expected
    exported = load_file(tmp_path / "run/model/model.safetensors")
    for name in "abc":
        torch.testing.assert_close(load_file(tmp_path / f"{name}.safetensors"), exported)

"""`make test-gpu`: learners and islands on this machine's GPUs. Other targets use the CPU."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest
import torch
from safetensors.torch import load_file

from diloco_fleet.local.plan import free_ports
from learner_client import load_published
from tests.gpu import training

DEVICE = os.environ.get("TEST_DEVICE", "cpu")
ROUNDS = 48


def num_ranks_for(kind):
    if DEVICE == "cpu":
        return {"single": 1, "compiled": 1, "fsdp2+tp": 4}.get(kind, 2)
    if not (count := torch.cuda.device_count()):
        pytest.fail(
            f"torch {torch.__version__} sees no GPU; check nvidia-smi, and install a CUDA build "
            "with: make test-gpu TORCH=cuda",
            pytrace=False,
        )
    needed = {"single": 1, "compiled": 1, "ddp": 1, "fsdp2": 1, "tp": 2, "fsdp2+tp": 4}[kind]
    if count < needed:
        pytest.skip(f"{kind} needs {needed} GPUs")
    return 1 if kind in training.SINGLE else 1 << count.bit_length() - 1


def run_fleet(kind, num_ranks, folder):
    address = f"127.0.0.1:{free_ports(0)[0]}"
    serve = [
        *("-m", "synchronizer_server.cli", "serve", f"--address={address}", "--num-learners=1"),
        *(f"--store={folder / 'store'}", f"--total-global-steps={ROUNDS}", "--sync-interval=4"),
        *("--num-fragments=4", "--strategy=balanced", "--codec-up=fp32", "--codec-down=fp32"),
    ]
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    launcher = [] if kind in training.SINGLE else [*torchrun, f"--nproc-per-node={num_ranks}"]
    train = [*launcher, training.__file__, kind, DEVICE, address, str(folder)]
    with ExitStack() as stack:
        for arguments in (serve, train):
            variables = {"GLOO_SOCKET_IFNAME": "lo"} | dict(os.environ)
            process = subprocess.Popen([sys.executable, *arguments], cwd=folder, env=variables)
            stack.enter_context(process)
            stack.callback(process.terminate)
        assert process.wait(280) == 0


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "kind",
    [
        *(pytest.param(x, marks=pytest.mark.integration) for x in ("single", "fsdp2")),
        *(
            pytest.param(x, marks=pytest.mark.release)
            for x in ("compiled", "ddp", "tp", "fsdp2+tp")
        ),
    ],
)
def test_every_copy_is_whole_and_all_ranks_end_with_the_published_weights(kind, tmp_path):
    num_ranks = num_ranks_for(kind)
    run_fleet(kind, num_ranks, tmp_path)
    torch.manual_seed(0)
    published = training.Model(training.WIDTHS[DEVICE])
    initial = [x.detach().clone() for x in published.marker.parameters()]
    assert load_published(published, tmp_path / "store") == ROUNDS
    for marker, first in zip(published.marker.parameters(), initial, strict=True):
        low, high = (marker - first).aminmax()
        assert low > training.RISE, "the steps did not reach the synchronizer"
        assert high - low < training.RISE / 4, "a push mixed different steps or weights"
    for rank in range(num_ranks):
        found = load_file(tmp_path / f"rank-{rank}")
        assert found.pop("spreads").max() < training.RISE / 4, "a step saw a torn update"
        losses = found.pop("losses")
        assert losses[-1] < 0.5 * losses[0]
        torch.testing.assert_close(found, dict(published.state_dict()), rtol=0, atol=0)

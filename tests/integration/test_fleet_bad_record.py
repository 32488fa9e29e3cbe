"""A bad record in an island, where rank 0 holds the data leases and another rank may fail."""

import sys
from contextlib import closing

import pytest

from tests.support.fleet.harness import Fleet

pytestmark = [pytest.mark.integration, pytest.mark.release]

SETTINGS = """
[run]
recipe = "fast"
num_fragments = 2
overlap = 1
sync_interval = 2
data_mode = "leases"
data_lease_length = 32
[fleet]
pace = 0.02
restart_wait_s = 0.1
"""
SCRIPT = """
import os, signal, sys, torch, torch.distributed as dist
from learner_client import Island

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(7, 7))
optimizer = torch.optim.AdamW(model.parameters())
with Island(model, optimizer, tokens_per_step=4) as island:
    while samples := island.data.batch(4):
        if (0, 45) in samples:
            if sys.argv[1] == "killed":
                os.kill(os.getpid(), signal.SIGKILL)
            raise ValueError("record 45 cannot be decoded")
        optimizer.zero_grad()
        model(torch.randn(4, 7)).square().mean().backward()
        optimizer.step()
dist.destroy_process_group()
"""


@pytest.mark.parametrize("failure", ["raises", "killed"])
def test_only_an_exception_on_some_rank_sets_data_aside(tmp_path, failure):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    command = (sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2", str(script))
    flags = ("--learners", "1", "--global-steps", "120", "--max-restarts", "4")
    with closing(Fleet(tmp_path, *flags, "--", *command, failure, settings=SETTINGS)) as fleet:
        assert (fleet.wait() == 0) == (failure == "raises"), fleet.text()
        set_aside = [x for line in fleet.rounds() for x in line["data"].get("set_aside", ())]
        assert set_aside == ([[0, 44, 46]] if failure == "raises" else [])
        assert ("2 set aside" in fleet.text()) == (failure == "raises")

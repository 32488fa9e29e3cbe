"""A script's data continues under `diloco run` when it dies together with the leader."""

import sys
from contextlib import closing

import pytest
import torch

from tests.support.fleet.harness import Fleet

pytestmark = [pytest.mark.integration, pytest.mark.release]

SETTINGS = """
[run]
recipe = "fast"
num_fragments = 3
sync_interval = 6
data_mode = "shards"  # With leases, the hub would choose the order.
[fleet]
pace = 0.05
"""
SCRIPT = """
import os, sys, torch
from learner_client import Learner

model = torch.nn.Sequential(*[torch.nn.Linear(1, 1) for _ in range(3)])
optimizer = torch.optim.AdamW(model.parameters())
with Learner(model, optimizer, tokens_per_step=1, checkpoint_every_s=0) as learner:
    generator = torch.Generator().manual_seed(os.getpid())
    sampler = torch.utils.data.RandomSampler(range(10**5), generator=generator)
    for sample in learner.batches(torch.utils.data.DataLoader(range(10**5), sampler=sampler)):
        with open(sys.argv[1], "a") as out:
            print(os.getpid(), learner.local_step, int(sample), file=out)
        model(sample / 10**5).square().backward()
        optimizer.step()
"""


def test_the_standby_knows_the_order_and_the_place(tmp_path):
    def rows():
        return [tuple(map(int, x.split())) for x in log.read_text().splitlines()]

    log = tmp_path / "samples"
    (script := tmp_path / "train.py").write_text(SCRIPT)
    flags = ("--learners", "1", "--global-steps", "0", "--", sys.executable, str(script), str(log))
    flags = ("--standby", *flags)  # The harness would append it to the command of the script.
    with closing(Fleet(tmp_path, *flags, settings=SETTINGS, standby=True)) as fleet:
        fleet.wait_for_rounds(1)
        fleet.wait_until(fleet.in_sync, "a standby in sync")
        fleet.wait_for_rounds(9)
        leader = fleet.wait_until(fleet.leader, "a leader")
        with fleet.without_restarts():
            fleet.kill(leader)
            fleet.kill("learner-0")
            fleet.wait_until(lambda: fleet.leader() not in (None, leader), "a failover")
        first_pid = rows()[0][0]
        fleet.wait_until(lambda: rows()[-5][0] != first_pid, "steps of the next process")
    order = torch.randperm(10**5, generator=torch.Generator().manual_seed(first_pid))
    assert all(sample == order[step] for _, step, sample in rows())
    assert min(step for pid, step, _ in rows() if pid != first_pid) >= 9

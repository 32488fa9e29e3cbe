"""An island under ``diloco run`` cannot be reached from another machine."""

import contextlib
import sys

import psutil
import pytest

from benchmarks.harness.polling import wait_for
from diloco_fleet.report.records import last_round
from tests.support.fleet.harness import Fleet

pytestmark = pytest.mark.integration

SCRIPT = """
import torch, torch.distributed as dist
from learner_client import Island

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with Island(model, optimizer, tokens_per_step=8) as island:
    while not island.draining:
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
"""


@pytest.mark.parametrize(
    "flags",
    [("--standalone",), pytest.param((), marks=[pytest.mark.release, pytest.mark.fresh_processes])],
)
def test_every_port_of_a_local_island_is_on_loopback(tmp_path, flags):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    command = (sys.executable, "-m", "torch.distributed.run", *flags, str(script))
    arguments = ("--learners", "1", "--device", "cpu", "--pace", "0.02", "--", *command)
    with contextlib.closing(Fleet(tmp_path, *arguments, settings="")) as fleet:
        wait_for(lambda: fleet.ended() or last_round(fleet.files.metrics), "a round")
        assert not fleet.ended()
        hosts = [
            x.laddr.ip
            for process in psutil.Process(fleet.pid).children(recursive=True)
            for x in process.net_connections("tcp")
            if x.status == psutil.CONN_LISTEN
        ]
    assert len(hosts) > 3, "the synchronizer, its page, torchrun's stores and gloo"
    assert {x.removeprefix("::ffff:") for x in hosts} == {"127.0.0.1"}

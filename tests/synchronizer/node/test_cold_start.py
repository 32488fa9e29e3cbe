"""A hub of real processes starts cold, and its stale standby is the first to return."""

from __future__ import annotations

import contextlib
import re
import shlex
import urllib.request

import pytest
import torch
from click.testing import CliRunner
from redis import Redis
from torch import nn

from benchmarks.harness.polling import wait_for
from diloco_fleet.commands import promote, status
from diloco_fleet.local.plan import free_ports
from learner_client import Learner, load_published
from synchronizer_server.node.restore import complete_snapshots
from synchronizer_server.store.paths import StorePaths
from tests.support.synchronizer.fake_learner import KEY
from tests.support.synchronizer.redis_server import find_redis_server, running_command
from tests.support.synchronizer.served_process import Served

pytestmark = [pytest.mark.integration, pytest.mark.redis]

LEADER, STANDBY = 0, 1


def new_model():
    return nn.Sequential(*(nn.Linear(8, 8) for _ in range(4)))


class Hub:
    """Two synchronizers, and a Redis that saves its data only when it is told to."""

    def __init__(self, stack, folder):
        self.stack, self.folder = stack, folder
        self.redis_port, *ports = free_ports(0, 0, 0, 0, 0)
        self.addresses = [f"127.0.0.1:{port}" for port in ports[:2]]
        self.pages = [f"127.0.0.1:{port}" for port in ports[2:]]
        (folder / "key").write_bytes(KEY)

    def start_redis(self):
        command = [find_redis_server(), "--port", str(self.redis_port), "--bind", "127.0.0.1"]
        command += ["--save", "", "--dir", str(self.folder)]
        return self.stack.enter_context(running_command(command, self.folder, self.redis_port))

    def start(self, number):
        (directory := self.folder / str(number)).mkdir(exist_ok=True)
        return Served(
            self.stack, directory, f"--address={self.addresses[number]}", "--lease-timeout-s=1",
            f"--peers={self.addresses[1 - number]}", f"--key-file={self.folder / 'key'}",
            f"--redis=redis://127.0.0.1:{self.redis_port}", f"--http-address={self.pages[number]}",
            "--sync-interval=4",
        )  # fmt: skip

    def store(self, number):
        return self.folder / str(number) / "store"

    def newest(self, number):
        return StorePaths(self.store(number), 0).newest()

    def train(self, num_rounds):
        model = new_model()
        with Learner(model, address=self.addresses, learner_id="site", _environ={}) as learner:
            goal = learner.global_step + num_rounds

            def step():
                with torch.no_grad():
                    for parameter in model.parameters():
                        parameter.add_(torch.randn_like(parameter), alpha=0.01)
                learner.step(num_tokens=4)
                return learner.global_step >= goal

            wait_for(step, f"{num_rounds} rounds")


@pytest.mark.parametrize("is_promoted", [False, pytest.param(True, marks=pytest.mark.release)])
def test_a_stale_standby_waits_for_the_former_leader_or_an_operator(tmp_path, is_promoted):
    with contextlib.ExitStack() as stack:
        hub = Hub(stack, tmp_path)
        redis, leader = hub.start_redis(), hub.start(LEADER)
        hub.train(4)
        standby = hub.start(STANDBY)
        leader.wait_until(lambda: "is in sync" in leader.output(), "a standby")
        with Redis(port=hub.redis_port) as client:
            client.save()
        standby.kill()
        hub.train(8)
        leader.kill()
        redis.kill()
        term, published = hub.newest(LEADER)

        hub.start_redis()
        standby = hub.start(STANDBY)
        wait = rf"waiting for an answer from {hub.addresses[LEADER]}.*`diloco promote (.*?)`"
        arguments = standby.wait_until(lambda: re.search(wait, standby.output()), "its wait")[1]
        shown = CliRunner().invoke(status.command, ["--address", hub.addresses[STANDBY]]).output
        assert re.search(wait, " ".join(shown.split())), shown
        with urllib.request.urlopen(f"http://{hub.pages[STANDBY]}/status.json") as page:
            assert re.search(wait, page.read().decode())
        if is_promoted:
            result = CliRunner().invoke(promote.command, [*shlex.split(arguments), "--yes"])
            assert result.exit_code == 0, result.output

        leader = hub.start(LEADER)
        wait_for(lambda: hub.newest(LEADER) == hub.newest(STANDBY), "both stores on one record")
        assert (hub.newest(STANDBY)[1] == published) is not is_promoted
        folder = hub.store(LEADER) / "snapshots"
        kept = [str(manifest.name) for manifest in complete_snapshots(folder)]
        assert kept == [f"{term}.{published}"] * is_promoted
        if is_promoted:
            assert load_published(new_model(), folder / kept[0]) == published
            assert f"--snapshot {kept[0]}`" in leader.output()

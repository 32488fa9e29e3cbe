"""A hub of real processes starts cold, and its stale standby is the first to return."""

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
from synchronizer_server.cli import cli
from synchronizer_server.store.paths import StorePaths
from synchronizer_server.store.snapshots import complete_snapshots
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

    def restore(self, number, name):
        """Runs the command that precedes each synchronizer in the Helm chart."""
        flags = f"--store={self.store(number)}", f"--peers={','.join(self.addresses)}"
        command = ["restore", "--once", "--run-id=run", f"--snapshot={name}", *flags]
        return CliRunner().invoke(cli, command, catch_exceptions=False).output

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
        kept = [str(x.name) for x in complete_snapshots(folder) if x.is_discarded()]
        assert kept == [f"{term}.{published}"] * is_promoted
        if is_promoted:
            assert load_published(new_model(), folder / kept[0]) == published
            assert f"--snapshot {kept[0]}`" in leader.output()


@pytest.mark.release
def test_a_snapshot_that_only_a_stale_store_has_is_restored(tmp_path):
    with contextlib.ExitStack() as stack:
        hub = Hub(stack, tmp_path)
        hub.start_redis()
        first = hub.start(0)
        wait_for(lambda: hub.train(8) or complete_snapshots(hub.store(0) / "snapshots"))
        name = complete_snapshots(hub.store(0) / "snapshots")[0].name
        hub.train(20)  # enough for the standby to take a snapshot, at a later step
        second = hub.start(1)
        first.wait_until(lambda: "is in sync" in first.output(), "a standby")
        wait_for(lambda: complete_snapshots(hub.store(1) / "snapshots"), "the standby's own")
        first.kill()
        hub.train(8)
        second.kill()
        term, given_up = hub.newest(1)

        assert f"restored snapshot {name}" in hub.restore(0, name)
        first = hub.start(0)
        assert "will follow it" in hub.restore(1, name)
        hub.start(1)
        first.wait_until(lambda: "is in sync" in first.output(), "a standby")
        assert hub.newest(0)[1] == hub.newest(1)[1] == name.global_step
        kept = complete_snapshots(hub.store(1) / "snapshots")[-1]
        assert str(kept.name) == f"{term}.{given_up}", "the restore can be undone"
        hub.train(4)
        assert all("already restored" in hub.restore(number, name) for number in range(2))


@pytest.mark.release
def test_a_damaged_store_copies_the_run_from_its_peer(tmp_path):
    with contextlib.ExitStack() as stack:
        hub = Hub(stack, tmp_path)
        hub.start_redis()
        leader = hub.start(LEADER)
        hub.train(4)
        standby = hub.start(STANDBY)
        leader.wait_until(lambda: "is in sync" in leader.output(), "a standby")
        hub.train(4)
        standby.kill()
        leader.kill()
        _, published = hub.newest(STANDBY)
        for path in hub.store(LEADER).glob("group-000/log/*.checkpoint"):
            path.write_bytes(path.read_bytes()[:-1])

        damaged, standby = hub.start(LEADER), hub.start(STANDBY)
        standby.wait_until(lambda: "is in sync" in standby.output(), "the mended store")
        assert "copies the run from a peer" in damaged.output()
        assert load_published(new_model(), hub.store(LEADER)) == published

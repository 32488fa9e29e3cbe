"""A synchronizer shard at each of three sites, started by hand as in docs/scale-out.md."""

import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from benchmarks.harness.journals import read_lines
from benchmarks.harness.process import DILOCO, SYNCHRONIZER
from benchmarks.harness.process_set import ProcessSet
from benchmarks.harness.released import ROOT
from benchmarks.harness.synchronizer import scrape
from diloco_fleet.local.plan import free_ports
from diloco_fleet.local.standby import write_key
from tests.support.programs import require

pytestmark = pytest.mark.release

SCRIPT = ROOT / "tests/support/fleet/wide_island.py"
RANKS = {"east": 1, "west": 2, "north": 1}
"""By site. The leader is in the east, and the west has an island."""
FRAGMENTS = 3
SERVERS = ("east-leader", "standby")


class Sites(ProcessSet):
    """The name of each process begins with its site. The standby and Redis are in none."""

    def __init__(self, stack, folder, *, has_standby):
        variables = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        super().__init__(stack, folder, variables, cwd=folder)
        self.servers = SERVERS[: 1 + has_standby]
        self.shards = {
            "east-leader": [f"{x}-shard" for x in RANKS],
            "standby": [f"standby-shard-{x}" for x in RANKS],
        }
        shards = [x for server in self.servers for x in self.shards[server]]
        names = ["redis", "gloo", *shards, *SERVERS, *(f"{x}-page" for x in SERVERS)]
        self.ports = dict(zip(names, free_ports(*[0] * len(names)), strict=True))
        if has_standby:
            write_key(folder / "key")
            options = "--bind", "127.0.0.1", "--port", self.ports["redis"], "--save", ""
            self.start("redis", ["redis-server", *options])
        for name in shards:
            self.start_shard(name)
        self.serve("east-leader")
        for site in RANKS:
            self.start_learner(site)
        if has_standby:
            self.wait_until(lambda: self.metric("east-leader", "diloco_leader"), "a leader")
            self.serve("standby")

    def address(self, *names):
        return ",".join(f"127.0.0.1:{self.ports[x]}" for x in names)

    def start_shard(self, name):
        flags = f"--address={self.address(name)}", f"--store={name}"
        self.start(name, [*SYNCHRONIZER, "shard", *flags])

    def serve(self, name, global_steps=0):
        flags = {
            "address": self.address(name),
            "http-address": self.address(f"{name}-page"),
            "shard-addresses": self.address(*self.shards[name]),
            "store": name,
            "journal": f"{name}.journal",
            "num-learners": len(RANKS),
            "total-global-steps": global_steps,
        }
        if peers := [x for x in self.servers if x != name]:
            redis = f"redis://{self.address('redis')}"
            flags |= {"peers": self.address(*peers), "redis": redis, "key-file": "key"}
        run = "--recipe=fast", f"--num-fragments={FRAGMENTS}"
        self.start(name, [*SYNCHRONIZER, "serve", *run, *(f"--{k}={v}" for k, v in flags.items())])

    def start_learner(self, site):
        variables = {
            "DILOCO_ADDRESS": self.address(*self.servers),
            "DILOCO_LEARNER_ID": site,
            "DILOCO_AUTOMATIC": "declared",
            "DILOCO_JOURNAL": f"{site}.journal",
        }
        for rank in range(RANKS[site]):
            if RANKS[site] > 1:
                variables |= {"RANK": str(rank), "WORLD_SIZE": str(RANKS[site])}
                variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(self.ports["gloo"])}
            self.start(f"{site}-rank-{rank}", [sys.executable, SCRIPT], **variables)

    def at(self, site):
        return [x for x in self.processes.values() if x.name.startswith(site)]

    def metric(self, server, name):
        return scrape(f"http://{self.address(f'{server}-page')}/metrics").get((name, ()))

    def status(self):
        command = [*DILOCO, "status", f"--address={self.address(*self.servers)}"]
        return " ".join(subprocess.check_output(command, text=True).split())

    def promote(self, server):
        command = [*DILOCO, "promote", "--lost-hub", "--yes", f"--address={self.address(server)}"]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    def lines(self, name, kind):
        return read_lines(self.folder / f"{name}.journal", kind)

    def wait_for_merges(self, server, sites):
        """Waits for new rounds that merge every fragment of these sites."""
        before = len(self.lines(server, "round"))
        wanted = {(fragment, site) for fragment in range(FRAGMENTS) for site in sites}

        def has_merged():
            rounds = self.lines(server, "round")[before:]
            return wanted <= {(x["fragment"], who) for x in rounds for who in x["contributors"]}

        self.wait_until(has_merged, f"rounds of {server}")

    def wait_for_steps(self, site, count):
        last = len(self.lines(site, "step")) + count
        self.wait_until(lambda: len(self.lines(site, "step")) >= last, f"steps of {site}")

    def finish(self, server, sites):
        """Gives the run an end. No round is merged twice, and all sites end with one model."""
        self.processes.pop(server).stop()
        self.serve(server, self.lines(server, "round")[-1]["global_step"] + 4 * FRAGMENTS)
        if "east" not in sites:  # After a restart, it waits for the silent peer or for an operator.
            self.wait_until(lambda: self.metric(server, "diloco_leader") or self.promote(server))
        for site in sites:
            self.processes[f"{site}-rank-0"].finish()
        assert len({(self.folder / f"{x}.safetensors").read_bytes() for x in sites}) == 1
        steps = [x["global_step"] for name in self.servers for x in self.lines(name, "round")]
        assert steps == sorted(set(steps))


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.mark.parametrize("lost", ["east", "west"])
def test_a_standby_elsewhere_takes_over_when_a_site_falls_silent(stack, tmp_path, lost):
    require("redis-server", "install it")
    fleet = Sites(stack, tmp_path, has_standby=True)
    fleet.wait_for_merges("east-leader", RANKS)
    fleet.wait_until(lambda: fleet.metric("east-leader", "diloco_standbys_in_sync"), "a standby")
    for process in fleet.at(lost):
        process.send_signal(signal.SIGSTOP)
    fleet.wait_for_merges("standby", RANKS.keys() - {lost})
    fleet.finish("standby", RANKS.keys() - {lost})


def test_without_a_standby_merging_stops_with_a_warning_until_the_site_returns(stack, tmp_path):
    fleet = Sites(stack, tmp_path, has_standby=False)
    fleet.wait_for_merges("east-leader", RANKS)
    leader = fleet.processes["east-leader"]
    before = len(leader.output())
    for process in fleet.at("north"):
        fleet.kill(process.name)
    shard = fleet.address("north-shard")
    fleet.wait_until(lambda: shard in leader.output()[before:], "the leader's warning")
    fleet.wait_until(lambda: "merging waits for shards" in fleet.status(), "the status to say so")
    assert f"{shard}: UNAVAILABLE" in fleet.status()
    rounds = fleet.lines("east-leader", "round")
    for site in ("east", "west"):
        fleet.wait_for_steps(site, 12)
    assert fleet.lines("east-leader", "round") == rounds

    fleet.start_shard("north-shard")
    fleet.start_learner("north")
    fleet.wait_for_merges("east-leader", RANKS)
    fleet.finish("east-leader", RANKS)

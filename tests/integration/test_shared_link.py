"""Two of three learners share a limited link: neither a restart nor congestion sets the pace."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import time
from pathlib import Path

import pytest

from benchmarks.harness.polling import wait_for
from diloco_fleet.chaos.network.proxy import Proxies
from diloco_fleet.local.plan import free_ports
from tests.support.fleet.harness import read_lines

pytestmark = pytest.mark.release

SCRIPT = Path(__file__).parents[1] / "support/fleet/site_loop.py"
FRAGMENTS, STEP_S = 12, 0.25
LEARNER_BYTES_PER_S = 0.52 * 400 * 400 / STEP_S


class Sites(contextlib.ExitStack):
    def __init__(self, folder):
        super().__init__()
        self.folder, self.hub = folder, f"127.0.0.1:{free_ports(0)[0]}"

    def start(self, name, *arguments, stdin=subprocess.DEVNULL):
        output = self.enter_context((self.folder / name).open("wb"))
        command = [sys.executable, *map(str, arguments)]
        process = self.enter_context(subprocess.Popen(command, stdin=stdin, stdout=output))
        self.callback(process.kill)
        return process

    def learner(self, name, address):
        return self.start(name, SCRIPT, address, name, self.folder / "checkpoints")

    def successor(self, name, address):
        arguments = SCRIPT, address, name, self.folder / "checkpoints"
        return self.start("successor", *arguments, stdin=subprocess.PIPE)

    def rounds(self):
        return [x for x in read_lines(self.folder / "journal.jsonl") if x["kind"] == "round"]

    def merge(self, count):
        """Waits for further rounds, and returns them with their rate in rounds per inner step."""
        first = len(self.rounds())
        wait_for(lambda: len(self.rounds()) > first + count, f"{count} rounds")
        rounds = self.rounds()[first : first + count + 1]
        return rounds, count * STEP_S / (rounds[-1]["time"] - rounds[0]["time"])

    def wait_for_all(self):
        since = time.time() + 1.0

        def have_all_contributed():
            return any(len(x["contributors"]) == 3 and x["time"] > since for x in self.rounds())

        wait_for(have_all_contributed, "a round with all learners")


def test_a_site_with_a_limited_link_does_not_set_the_pace(tmp_path):
    with Sites(tmp_path) as sites, Proxies() as proxies:
        sites.start(
            *("log", "-m", "synchronizer_server.cli", "serve", "--address", sites.hub),
            *("--store", tmp_path / "store", "--journal", tmp_path / "journal.jsonl"),
            *("--num-learners", 3, "--sync-interval", FRAGMENTS, "--durability", "async"),
            *("--codec-up", "int4", "--codec-down", "int4"),
        )
        link = proxies.link("site", sites.hub)
        sites.learner("near", sites.hub)
        victim, _ = sites.learner("victim", link.address), sites.learner("far", link.address)
        successor = sites.successor("victim", link.address)
        sites.wait_for_all()
        link.limit(4 * LEARNER_BYTES_PER_S)
        _, usual = sites.merge(2 * FRAGMENTS)
        wait_for((tmp_path / "checkpoints/victim.safetensors").exists, "a checkpoint")

        victim.kill()
        sites.merge(FRAGMENTS)
        successor.stdin.close()
        first = sites.rounds()[-1]
        sites.wait_for_all()
        rounds = [x for x in sites.rounds() if x["time"] > first["time"]]
        assert len(rounds) * STEP_S / (rounds[-1]["time"] - first["time"]) >= 0.9 * usual
        assert sum("far" in x["contributors"] for x in rounds) >= 0.8 * len(rounds)
        assert (tmp_path / "successor").read_text().startswith("checkpoint: ")

        link.limit(0.5 * LEARNER_BYTES_PER_S)
        num_connections = link.state().num_accepted
        assert sites.merge(6 * FRAGMENTS)[1] >= 0.9 * usual
        link.heal()
        sites.wait_for_all()
        assert link.state().num_accepted == num_connections, "no connection broke"

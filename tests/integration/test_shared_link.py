"""Two of three learners share a limited link: neither a restart nor congestion sets the pace."""

import contextlib
import sys
import time
from pathlib import Path

import pytest

from benchmarks.harness.journals import read_lines
from benchmarks.harness.process import SYNCHRONIZER
from benchmarks.harness.process_set import ProcessSet
from diloco_fleet.chaos.network.proxy import Proxies
from diloco_fleet.local.plan import free_ports

pytestmark = pytest.mark.release

SCRIPT = Path(__file__).parents[1] / "support/fleet/site_loop.py"
FRAGMENTS, STEP_S = 12, 0.25
LEARNER_BYTES_PER_S = 0.52 * 400 * 400 / STEP_S


class Sites(ProcessSet):
    def __init__(self, stack, folder):
        super().__init__(stack, folder)
        self.hub = f"127.0.0.1:{free_ports(0)[0]}"

    def learner(self, name, address, learner_id=None):
        """Starts a learner, which joins when it gets an order."""
        arguments = address, learner_id or name, self.folder / "checkpoints"
        return self.start(name, [sys.executable, SCRIPT, *arguments])

    def rounds(self):
        return read_lines(self.folder / "journal.jsonl", "round")

    def merge(self, count):
        """Waits for further rounds, and returns them with their rate in rounds per inner step."""
        first = len(self.rounds())
        self.wait_until(lambda: len(self.rounds()) > first + count, f"{count} rounds")
        rounds = self.rounds()[first : first + count + 1]
        return rounds, count * STEP_S / (rounds[-1]["time"] - rounds[0]["time"])

    def wait_for_all(self):
        since = time.time() + 1.0

        def have_all_contributed():
            return any(len(x["contributors"]) == 3 and x["time"] > since for x in self.rounds())

        self.wait_until(have_all_contributed, "a round with all learners")


def test_a_site_with_a_limited_link_does_not_set_the_pace(tmp_path):
    with contextlib.ExitStack() as stack, Proxies() as proxies:
        sites = Sites(stack, tmp_path)
        serve = (
            *(*SYNCHRONIZER, "serve", "--address", sites.hub),
            *("--store", tmp_path / "store", "--journal", tmp_path / "journal.jsonl"),
            *("--num-learners", 3, "--sync-interval", FRAGMENTS, "--durability", "async"),
            *("--recipe", "fast", "--num-fragments", FRAGMENTS),
        )
        sites.start("synchronizer", serve)
        link = proxies.link("site", sites.hub)
        sites.learner("near", sites.hub).order()
        sites.learner("victim", link.address).order()
        sites.learner("far", link.address).order()
        successor = sites.learner("successor", link.address, learner_id="victim")
        sites.wait_for_all()
        link.limit(4 * LEARNER_BYTES_PER_S)
        _, usual = sites.merge(2 * FRAGMENTS)
        sites.wait_until((tmp_path / "checkpoints/victim.safetensors").exists, "a checkpoint")

        sites.kill("victim")
        sites.merge(FRAGMENTS)
        successor.order()
        first = sites.rounds()[-1]
        sites.wait_for_all()
        rounds = [x for x in sites.rounds() if x["time"] > first["time"]]
        assert len(rounds) * STEP_S / (rounds[-1]["time"] - first["time"]) >= 0.9 * usual
        assert sum("far" in x["contributors"] for x in rounds) >= 0.8 * len(rounds)
        assert any(x.startswith("checkpoint: ") for x in successor.output().splitlines())

        link.limit(0.5 * LEARNER_BYTES_PER_S)
        num_connections = link.num_accepted
        assert sites.merge(6 * FRAGMENTS)[1] >= 0.9 * usual
        link.heal()
        sites.wait_for_all()
        assert link.num_accepted == num_connections, "no connection broke"

"""A fleet of the previous release is upgraded process by process while it trains."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path

import pytest

from benchmarks.harness.process import environment
from benchmarks.harness.process_set import ProcessSet
from decoupled_diloco.errors import DilocoError
from diloco_fleet.admin.status import StatusClient, find_leader
from diloco_fleet.local.plan import free_ports
from diloco_fleet.local.standby import find_redis_server, write_key
from diloco_fleet.report.lineage import final_rounds, leaderships, lost_rounds
from diloco_fleet.report.records import read_metrics
from diloco_fleet.run_files import RunFiles
from synchronizer_server.store.stored_settings import stored_settings
from synchronizer_server.tape.reader import Tape
from tests.compatibility.prepared_run import DEFAULT_RECIPE, GLOBAL_STEPS, prepare
from tests.compatibility.versions import TODAY
from tests.support.fleet.view import read_lines

pytestmark = pytest.mark.integration

LEARNERS = {"learner-0", "learner-1"}
NUM_ROUNDS = 8
"""Rounds after each change. With four fragments, each of them is logged and checkpointed."""


class MixedFleet(ProcessSet):
    """Redis, two synchronizers and two learners, each started from a source of choice.

    If it ``is_scaled_out``, each synchronizer has two shards, and the learners share a relay.
    """

    def __init__(self, stack: contextlib.ExitStack, run: Path, *, is_scaled_out: bool) -> None:
        super().__init__(stack, run, cwd=run)
        self.files = RunFiles(run)
        self._is_scaled_out = is_scaled_out
        self._redis_port, *ports = free_ports(*[0] * 8)
        self._relay, *addresses = (f"127.0.0.1:{port}" for port in ports)
        self._addresses = addresses[:2]
        self._shards = addresses[2:4], addresses[4:]
        write_key(self.files.key)
        self.files.metrics.mkdir(exist_ok=True)
        command = [find_redis_server(environment(), otherwise="skip this test"), "--save", ""]
        command += ["--bind", "127.0.0.1", "--port", str(self._redis_port)]
        self.start("redis", command)

    def serve(self, index: int, source) -> None:
        name, address = f"synchronizer-{index}", self._addresses[index]
        self._start(
            *(name, source, "synchronizer_server.cli", "serve", "--address", address),
            *("--config", "synchronizer.toml", "--trainer-json-file", "trainer.json"),
            *("--store", self.files.store_of(index), "--journal", self.files.metrics_of(name)),
            *("--peers", self._addresses[1 - index], "--key-file", self.files.key),
            *("--redis", f"redis://127.0.0.1:{self._redis_port}"),
            *("--checkpoint-every", 2),
            *(("--shard-addresses", ",".join(self._shards[index])) if self._is_scaled_out else ()),
        )

    def shard(self, index: int, number: int, source) -> None:
        """Starts a shard of synchronizer ``index``, if the fleet has shards."""
        if self._is_scaled_out:
            self._start(
                *(f"shard-{index}-{number}", source, "synchronizer_server.cli", "shard"),
                *("--address", self._shards[index][number], "--checkpoint-every", 2),
                *("--store", self.files.store_of(index) / "shards" / str(number)),
            )

    def relay(self, source) -> None:
        """Starts the learners' relay, if the fleet has one."""
        if self._is_scaled_out:
            self._start(
                *("relay", source, "diloco_fleet.cli", "relay", "--site", "east"),
                *("--synchronizer", ",".join(self._addresses), "--address", self._relay),
            )

    def train(self, name: str, source) -> None:
        self._start(
            *(name, source, "learner_client.cli", "train", "--learner-id", name, "--run-dir", "."),
            *("--address", ",".join(self._addresses), "--device", "cpu", "--pace", 0.1),
        )

    def _start(self, name: str, source, *command) -> None:
        """Starts a module, in place of the process of this name if there is one."""
        if name in self.processes:
            self.kill(name)
        site = {"DILOCO_SITE": "east"} if self._is_scaled_out and name in LEARNERS else {}
        self.start(name, [sys.executable, "-m", *command], **source.environment() | site)

    def settle(self, *, standby: bool = True) -> int:
        """Waits for a standby in sync, then for rounds of both learners; returns the leader."""
        leader = self.wait_until(lambda: self._find_leader(standby), "a leader")
        index = self._addresses.index(leader)
        journal = self.files.metrics_of(f"synchronizer-{index}")
        before = len(read_lines(journal))

        def has_merged() -> bool:
            rounds = [x for x in read_lines(journal)[before:] if x["kind"] == "round"]
            contributors = {name for x in rounds[2:] for name in x["contributors"]}
            return len(rounds) >= NUM_ROUNDS and contributors == LEARNERS

        self.wait_until(has_merged, "rounds of both learners")
        return index

    def _find_leader(self, standby: bool) -> str | None:
        client = StatusClient(",".join(self._addresses))
        with contextlib.closing(client), contextlib.suppress(DilocoError):
            seen = client.look()
            leader = find_leader(seen)
            if leader is None or (standby and "following" not in {x.role for x in seen}):
                return None
            if not standby or any(
                x.connected and x.in_sync for x in leader.status.replication.replicas
            ):
                return leader.address
        return None


@pytest.mark.parametrize(
    "is_scaled_out",
    [False, pytest.param(True, marks=pytest.mark.release)],
    ids=["plain", "shards and a relay"],
)
def test_fleet_upgrades_process_by_process_without_losing_a_round(sources, is_scaled_out, tmp_path):
    released = sources["released"]
    settings = DEFAULT_RECIPE.replace(f"steps = {GLOBAL_STEPS}", "steps = 0")
    run = prepare(released, tmp_path, settings.replace("quorum = 2", "quorum = 1"))
    # The first fork waits for imports. A running fleet would meanwhile add rounds to the replay.
    TODAY.run("learner_client.cli", "--help", folder=tmp_path)
    with contextlib.ExitStack() as stack:
        fleet = MixedFleet(stack, run, is_scaled_out=is_scaled_out)

        def fail_over(leader, restart_from):
            fleet.kill(f"synchronizer-{leader}")
            assert fleet.settle(standby=False) == 1 - leader
            fleet.serve(leader, restart_from)
            assert fleet.settle() == 1 - leader

        fleet.relay(released)
        for index in range(2):
            fleet.shard(index, 0, released)
            fleet.shard(index, 1, released)
            fleet.serve(index, released)
            fleet.train(f"learner-{index}", released)
        first = fleet.settle()
        second = 1 - first
        begun = stored_settings(fleet.files.store_of(first))
        fleet.shard(second, 0, TODAY)
        fleet.serve(second, TODAY)
        assert fleet.settle() == first
        fail_over(first, released)  # today's leader, with a released standby
        fleet.train("learner-0", TODAY)
        fleet.shard(first, 0, TODAY)
        fleet.settle()
        fleet.relay(TODAY)
        fail_over(second, TODAY)  # that standby leads
        fleet.shard(second, 1, TODAY)
        fleet.settle()
        fail_over(first, TODAY)  # and is upgraded on its store
        fleet.shard(first, 1, TODAY)
        fleet.train("learner-1", TODAY)
        fleet.settle()
        fail_over(second, TODAY)

    metrics = read_metrics(fleet.files.metrics)
    terms = leaderships(metrics)
    leaders = [first, second, first, second, first]
    assert [term.synchronizer for term in terms] == [f"synchronizer-{x}" for x in leaders]
    assert set(metrics.steps) == LEARNERS
    assert not lost_rounds(metrics.rounds, terms, metrics.steps)
    assert final_rounds(metrics.rounds, terms) == list(metrics.rounds), "no round is redone"
    for name in LEARNERS:
        assert len(metrics.marks_of(name, "start")) == 2, "only the upgrade restarted it"
    for index in range(2):
        kept = stored_settings(fleet.files.store_of(index))
        assert kept["outer_optimizer"] == begun["outer_optimizer"]
        # A released leader would skip it beside a shard that does not send its flags.
        assert not any(x.round.skips_flattening for x in Tape(fleet.files.store_of(index) / "tape"))
    # Today's code reproduces every inner step and every merge of all five terms.
    assert "bit-identical" in TODAY.run("diloco_fleet.cli", "replay", ".", folder=run)

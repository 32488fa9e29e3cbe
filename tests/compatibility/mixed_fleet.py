"""A fleet with a standby whose processes run the sources of different releases."""

import contextlib
import sys
from pathlib import Path

from benchmarks.harness.process import environment
from benchmarks.harness.process_set import ProcessSet
from decoupled_diloco.errors import DilocoError
from diloco_fleet.admin.status import StatusClient, find_leader
from diloco_fleet.local.plan import free_ports
from diloco_fleet.local.standby import find_redis_server, write_key
from diloco_fleet.run_files import RunFiles
from tests.support.fleet.view import read_lines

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

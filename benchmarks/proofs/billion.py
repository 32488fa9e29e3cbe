"""Trains a billion parameters on four ranks and four shards, kills a shard, and exports.

It also takes a snapshot, and restores that into three shards with empty stores.
"""

import math
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.cost.counters import peak_memory
from benchmarks.island.launch import rank_variables
from benchmarks.sharded.fleet import LEADER, Fleet, Place, on_loopback
from benchmarks.sharded.limits import check_room, memory_limit, prefer_for_oom_kill
from benchmarks.sharded.llama import llama, num_parameters
from decoupled_diloco.settings import RunSettings
from diloco_fleet.report.text import markdown_table
from synchronizer_server.store.paths import SNAPSHOTS, StorePaths
from synchronizer_server.store.stored_settings import newest_record

SHARDS: Final = 4
RESTORED_SHARDS: Final = 3
SYNCS: Final = 3
SHARD_BYTES: Final = 5 * 10**9
LEADER_BYTES: Final = 5 * 10**8
VICTIM: Final = "shard-2"
RANKS: Final = tuple(f"rank-{x}" for x in range(4))
RANK_BYTES: Final = 2 * 10**9
"""The most that a rank may take beyond its part of the model and an idle torch process."""
LIGHT: Final = "light-client"
_DISK_BYTES_PER_PARAMETER: Final = 32.0
"""The stores, the snapshot, the export, and the export's temporary file."""


def run_flags(fragments: int) -> list[str]:
    """Returns the run's settings. Rounds are not paced, so a sync is as fast as this machine."""
    return [
        *("--num-learners=2", "--quorum=2", "--codec-up=int4", "--codec-down=int4"),
        *(f"--num-fragments={fragments}", f"--total-global-steps={SYNCS * fragments}"),
        *("--recipe=classic", "--sync-interval=1", "--retained-updates=1", "--data-mode=shards"),
        f"--snapshot-every={SYNCS * fragments - 1}",  # the last round of a run begins none
    ]


def memory_needed(size: int, fragments: int) -> float:
    """Estimates the bytes of all processes together.

    The shards hold 12.5 bytes per parameter and the island 6. The rounds in flight add buffers.
    """
    return 3.4e9 + size * (18.5 + 120 / fragments)


def idle_torch_bytes() -> int:
    """Returns the resident memory of a process that has imported torch and done nothing else."""
    command = [sys.executable, "-u", "-c", "import torch; print(); input()"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        num_bytes = peak_memory(process.pid)
        process.communicate(b"\n")
    return num_bytes


def limited_places(stack: ExitStack, num_shards: int) -> list[Place]:
    """Returns the places of a leader and its shards. Any number of shards has the same memory."""
    shard_bytes = SHARD_BYTES * SHARDS // num_shards
    limits = [memory_limit(stack, f"{LEADER}-of-{num_shards}", LEADER_BYTES)]
    limits += [
        memory_limit(stack, f"shard-{x}-of-{num_shards}", shard_bytes) for x in range(num_shards)
    ]
    print(
        f"The leader is limited to {LEADER_BYTES / 1e9:g} GB and each of {num_shards} shards to "
        f"{shard_bytes / 1e9:.2g} GB, by {' or '.join(sorted({x.mechanism for x in limits}))}."
    )
    pairs = zip(on_loopback(len(limits)), limits, strict=True)
    return [place._replace(prefix=limit.prefix) for place, limit in pairs]


class Proof:
    """Starts the fleet. Its other methods are the stages of the proof, in order.

    Attributes:
        peaks: the peak resident bytes of each process that has been measured.
    """

    def __init__(self, stack: ExitStack, millions: float, fragments: int) -> None:
        self._stack = stack
        self._fragments = fragments
        self._fleet = fleet = Fleet(stack, limited_places(stack, SHARDS), run_flags(fragments))
        run = fleet.address, str(millions)
        self._ranks = [
            fleet.start_module(
                name,
                ["benchmarks.sharded.rank", fleet.answers_of(name), *run],
                prefix=["env", *(f"{k}={v}" for k, v in variables.items())],
            )
            for name, variables in zip(RANKS, rank_variables(len(RANKS)), strict=True)
        ]
        self._light = fleet.start_module(
            LIGHT, ["benchmarks.sharded.light_clients", fleet.answers_of(LIGHT), *run, "1"]
        )
        self.peaks: dict[str, int] = {}
        self._cpu_s_before_kill = 0.0

    def join(self) -> None:
        """Joins the island, which uploads the model, and then the light client."""
        for what, clients in (
            ("Starting, and the island's upload and first download,", self._ranks),
            ("The light client's first download", [self._light]),
        ):
            began = time.monotonic()
            self._fleet.ask(clients, "join")
            print(f"{what} took {time.monotonic() - began:.1f} s.")

    def train(self) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
        """Runs the syncs; returns the journal's rounds and each rank's answer."""
        fleet = self._fleet
        marks = [self._mark()]
        total = SYNCS * self._fragments
        killed_after = total // 2
        for rank in self._ranks:
            rank.order("train")
        self._light.order(f"{10 * total} {total}")  # a round that pulls again uses another step
        for last in range(self._fragments, total + 1, self._fragments):
            if last - self._fragments < killed_after <= last:
                self._wait_for_round(killed_after)
                self._restart_victim()
            self._wait_for_round(last)
            marks.append(self._mark())
        fleet.wait_until(lambda: all(x.answers() for x in (*self._ranks, self._light)))
        self._wait_for_snapshot()
        fleet.settle()
        self.peaks |= {name: peak_memory(x.pid) for name, x in fleet.processes.items()}
        rounds = fleet.rounds()
        pause_s = max(b["time"] - a["time"] for a, b in pairwise(rounds[killed_after - 1 :]))
        print(
            f"{VICTIM} was killed after round {killed_after} of {total}, and started again at "
            f"once. The longest pause between two rounds from then on was {pause_s:.1f} s.\n"
        )
        rows = [
            [name, *(f"{b[name] - a[name]:.2f}" for a, b in pairwise(marks))] for name in marks[0]
        ]
        print(markdown_table(["", *(f"sync {1 + x}" for x in range(SYNCS))], rows))
        return rounds, [x.answers()[0] for x in self._ranks]

    def export(self) -> dict[str, int]:
        """Ends the servers and exports their store; returns the elements that the island holds."""
        fleet = self._fleet
        began = time.monotonic()
        for name in (LIGHT, LEADER, *fleet.shards):
            fleet.kill(name)
        (fleet.store / SNAPSHOTS).rename(fleet.folder / SNAPSHOTS)
        stored = sum(x.stat().st_size for x in fleet.store.rglob("*") if x.is_file())
        out = fleet.folder / "export"
        flags = f"--out={out}", "--dtype=float32"
        self._run("diloco export", ["diloco_fleet.cli", "export", str(fleet.store), *flags])
        seconds = time.monotonic() - began
        print(f"The stores hold {stored / 1e9:.1f} GB. Exporting them took {seconds:.1f} s.\n")
        answers = fleet.ask(self._ranks, str(out))
        return {key: sum(x[key] for x in answers) for key in answers[0]}

    def restore(self) -> list[str]:
        """Restores the snapshot into empty stores; returns the digests that the shards serve."""
        fleet = self._fleet
        for name in RANKS:
            fleet.kill(name)
        shutil.rmtree(fleet.store)
        places = limited_places(self._stack, RESTORED_SHARDS)
        began = time.monotonic()
        snapshots = f"--snapshots={fleet.folder / SNAPSHOTS}"
        num_earlier = len(fleet.events("shards"))
        flags = f"--store={fleet.store}", f"--run-id={RunSettings().run_id}", snapshots
        self._run(f"{LEADER}, restore command", ["synchronizer_server.cli", "restore", *flags])
        fleet.start_servers(places, [*run_flags(self._fragments), snapshots])
        # Shards serve only once their ranges add up to the digests of the newest record.
        fleet.wait_until(lambda: any(not x["reason"] for x in fleet.events("shards")[num_earlier:]))
        print(f"Restoring the snapshot into them took {time.monotonic() - began:.1f} s.\n")
        self.peaks |= {f"restored {k}": peak_memory(x.pid) for k, x in fleet.processes.items()}
        record = newest_record(StorePaths(fleet.store, 0))
        return [x.digest.hex() for x in record.versions] if record else []

    def _run(self, name: str, arguments: list[str]) -> None:
        """Runs a command to its end, and notes its peak memory."""
        self._fleet.start_module(name, arguments).finish(math.inf)
        self.peaks[name] = self._fleet.processes.pop(name).peak_bytes

    def _wait_for_snapshot(self) -> None:
        kinds = "snapshot_begun", "snapshot", "snapshot_failed"
        self._fleet.wait_until(lambda: len(self._fleet.events(*kinds)) > 1)
        begun, ended = self._fleet.events(*kinds)
        if ended["reason"]:
            raise click.ClickException(f"the snapshot failed: {ended['reason']}")
        print(f"Snapshot {ended['snapshot']} took {ended['time'] - begun['time']:.1f} s.")

    def _wait_for_round(self, global_step: int) -> None:
        self._fleet.wait_until(lambda: len(self._fleet.rounds()) >= global_step)

    def _restart_victim(self) -> None:
        victim = self._fleet.processes[VICTIM]
        self.peaks[f"{VICTIM}, until it was killed"] = peak_memory(victim.pid)
        self._cpu_s_before_kill = victim.cpu_s()
        self._fleet.kill(VICTIM)
        self._fleet.start_shard(VICTIM)

    def _mark(self) -> dict[str, float]:
        cpu_s = self._fleet.cpu_s()
        cpu_s[VICTIM] += self._cpu_s_before_kill
        by_process = {f"CPU seconds, {name}": cpu_s[name] for name in sorted(cpu_s)}
        return {"seconds": time.monotonic(), **by_process}


def judge(
    size: int,
    total: int,
    *,
    peaks: Mapping[str, int],
    rounds: list[dict[str, Any]],
    idle_bytes: int,
    trained: Sequence[Mapping[str, Any]],
    num_equal: Mapping[str, int],
    restored: list[str],
) -> dict[str, bool]:
    """Returns each claim about ``size`` parameters and ``total`` rounds, and whether it holds."""
    leader = max(v for k, v in peaks.items() if LEADER in k)
    at_snapshot = {x["fragment"]: x["digest"] for x in rounds[:-1]}
    shard = max(v for k, v in peaks.items() if k.startswith("shard"))
    steps = [x["global_step"] for x in rounds]
    participation = sum(len(x["contributors"]) for x in rounds) / (2 * len(rounds))
    rank = (
        max(peaks[k] - x["model_bytes"] for k, x in zip(RANKS, trained, strict=True)) - idle_bytes
    )
    applied = min(x["global_step"] for x in trained)
    cosines = [x["cosine"] for x in trained]
    return {
        f"the largest rank took {rank / 1e9:.2f} GB beyond its model and an idle torch process of "
        f"{idle_bytes / 1e9:.2f} GB": rank <= RANK_BYTES,
        f"the largest shard took {shard / 1e9:.2f} GB": shard < SHARD_BYTES,
        f"the leader took {leader / 1e9:.2f} GB": leader < LEADER_BYTES,
        f"rounds 1 to {total} were each published once": steps == list(range(1, total + 1)),
        f"participation was {participation:.3f}": participation == 1,
        f"every rank applied round {applied}": applied == total,
        f"every matrix followed each rank's work, with a cosine of {min(cosines):.2f} or more": all(
            x > 0.5 for x in cosines
        ),
        f"{num_equal['published']:,} of {size:,} exported parameters lie in fragments with the "
        "digest of the island's published copy": num_equal["published"] == size,
        f"{num_equal['model']:,} round to the bits that the ranks hold": num_equal["model"] == size,
        f"{RESTORED_SHARDS} new shards serve the bits of round {total - 1}": dict(
            enumerate(restored)
        )
        == at_snapshot,
    }


@click.command(help=__doc__)
@click.option(
    "--millions",
    type=click.FloatRange(1, 10_000),
    default=1000,
    show_default=True,
    help="The least number of parameters.",
)
@click.option(
    "--fragments",
    type=click.IntRange(8, 96),
    default=96,
    show_default=True,
    help="More fragments make smaller rounds, which need less memory.",
)
def main(millions: float, fragments: int) -> None:
    """Runs the proof. Exits with 1 if a claim does not hold."""
    tensors = llama(millions)
    size = num_parameters(tensors)
    folder = Path(tempfile.gettempdir())
    check_room(memory_needed(size, fragments), _DISK_BYTES_PER_PARAMETER * size, folder)
    prefer_for_oom_kill()
    # SIGTERM must unwind the stack too, because it removes gigabytes of stores.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(
        f"{size:,} parameters in Llama's shapes, with an embedding of "
        f"{' x '.join(f'{x:,}' for x in tensors[0].shape)}, on {os.cpu_count()} cores.\n"
        f"One island of {len(RANKS)} ranks with a bf16 model under FSDP2, and one light client; "
        f"{' '.join(run_flags(fragments))}"
    )
    with ExitStack() as stack:
        proof = Proof(stack, millions, fragments)
        proof.join()
        rounds, trained = proof.train()
        num_equal = proof.export()
        restored = proof.restore()
    rows = [[name, f"{peak / 1e9:.2f}"] for name, peak in sorted(proof.peaks.items())]
    print(markdown_table(["process", "peak resident memory, GB"], rows))
    claims = judge(
        size,
        SYNCS * fragments,
        peaks=proof.peaks,
        rounds=rounds,
        idle_bytes=idle_torch_bytes(),
        trained=trained,
        num_equal=num_equal,
        restored=restored,
    )
    for claim, holds in claims.items():
        print("holds: " if holds else "FAILS: ", claim)
    sys.exit(not all(claims.values()))


if __name__ == "__main__":
    main()

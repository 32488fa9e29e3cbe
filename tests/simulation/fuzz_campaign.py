"""Fuzzes every RPC of every service with mutated messages: the long campaign.

A synchronizer leads in its own process, behind gRPC on loopback. Three honest learners and six
strangers are pulled for the same round; this setup is called a world. Valid message sequences of a
stranger, operator, standby or observer are mutated by field, by byte and in order. No batch
may change the term, leader lease, committed step, versions, quorum or honest learners, and only ids
that sent a Join may become known. The honest learners then push, and their round must commit. Half
of the calls are anonymous, in plaintext. The others use TLS with the right or a wrong certificate.
Valid operator requests take effect, so they have separate batches, in which the quorum and the
rounds may change.

The exit code is 1 at the first fault: an INTERNAL status, a logged error, no response in 20 s, an
unauthorized change, a missing refusal, a stalled round, resources held for departed peers, or
growing memory in the synchronizer's process. The message names the seed and the batches; reproduce
it with --seed and --first.

Run `make proof-fuzz` for 1,000,000 messages, or add ARGS="--messages 2000 --seed 7". With --shards,
it fuzzes shards and the leader's relays to them instead, in one process.
"""

import asyncio
import gc
import multiprocessing
import platform
import sys
import tempfile
import time
from concurrent.futures import FIRST_EXCEPTION, ProcessPoolExecutor, wait
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from statistics import linear_regression

import click
import grpc.aio

from tests.simulation.fuzz_shards import fuzz_shards
from tests.support.fuzz.batches import BATCHES_PER_WORLD, Aim, Counts, FaultError, fuzz_world
from tests.support.fuzz.callers import Certificates
from tests.support.fuzz.calls import OK, WENT
from tests.support.fuzz.leader import AnyLeader, LeaderApart, errors_logged

MAX_GROWTH_WITHIN_MB = 24.0
"""In one world, after its first batches: it is sent some megabytes, and keeps names of learners."""

MAX_GROWTH_MB = 32.0
MAX_GROWTH_PER_WORLD_MB = 0.25
"""By which a synchronizer may grow from its second world on; a world has 5,000 calls. gRPC itself
keeps some 300 bytes of a write that fails because its peer has gone."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Share:
    """The work of one process.

    Attributes:
        messages: number of messages to send.
        seed: the random seed, which with a batch's number determines the batch.
        first: batch to begin with; each world has the `BATCHES_PER_WORLD` from one on.
        stride: from the beginning of one world to that of the next, in worlds.
    """

    messages: int
    seed: int
    first: int = 0
    stride: int = 1


async def fuzz(share: Share, leader: AnyLeader, aim: Aim | None = None) -> Counts:
    """Sends so many messages; with an aim, one world's at most (see `fuzz_world`).

    Raises:
        FaultError: at the first fault, with seed and batch.
    """
    counts, began = Counts(), time.monotonic()
    with errors_logged() as log, tempfile.TemporaryDirectory(prefix="proof-fuzz-") as name:
        folder, first = Path(name), share.first
        certificates = Certificates(folder)
        while (missing := share.messages - counts.messages.total()) > 0:
            parent = multiprocessing.parent_process()
            if parent is not None and not parent.is_alive():
                raise FaultError("the campaign was cancelled")
            path = folder / str(first)
            path.mkdir()
            counts.add(
                await fuzz_world(
                    leader,
                    path,
                    certificates,
                    seed=share.seed,
                    first=first,
                    messages=missing,
                    log=log,
                    aim=aim,
                )
            )
            check_memory(counts.memory_mb, counts.grown_mb)
            first += BATCHES_PER_WORLD * share.stride
            sent, seconds = counts.messages.total(), time.monotonic() - began
            print(
                f"{sent} of {share.messages}, {seconds:.0f} s, {counts.memory_mb[-1]:.0f} MiB",
                file=sys.stderr,
            )
            if aim:
                break
    return counts


def run_share(share: Share) -> Counts:
    """Sends a share to a synchronizer in a process of its own; as `fuzz`."""
    gc.freeze()  # or full collections walk through torch's modules
    with closing(LeaderApart()) as leader:
        return asyncio.run(fuzz(share, leader))


def fuzz_in_processes(whole: Share, processes: int) -> list[Counts]:
    """Sends so many messages from several processes, which take turns at the worlds.

    Returns:
        What each of them counts.

    Raises:
        FaultError: at the first fault in any of them; the others are ended.
        BrokenProcessPool: where one has died.
    """
    shares = [
        Share(
            messages=-(-whole.messages // processes), seed=whole.seed,
            first=whole.first + i * BATCHES_PER_WORLD, stride=processes,
        )
        for i in range(processes)
    ]  # fmt: skip
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(processes, mp_context=context) as pool:
        futures = [pool.submit(run_share, x) for x in shares]
        done, under_way = wait(futures, return_when=FIRST_EXCEPTION)
        if under_way:
            for process in multiprocessing.active_children():
                process.terminate()
            return [x.result() for x in done]
        return [x.result() for x in futures]


def check_memory(memory: list[float], within: list[float]) -> None:
    """Checks that memory does not grow within a world, or from the second world on.

    Raises:
        FaultError: memory grew.
    """
    if max(within, default=0.0) > MAX_GROWTH_WITHIN_MB:
        raise FaultError(f"memory grew by {max(within):.0f} MiB within a world: {within}")
    for worlds, now in enumerate(memory[2:], start=1):
        grown = now - memory[1]
        if grown > MAX_GROWTH_MB + MAX_GROWTH_PER_WORLD_MB * worlds:
            raise FaultError(f"memory has grown by {grown:.0f} MiB: {memory}")


def show(tallies: list[Counts]) -> None:
    """Prints the counts of all processes together, and the memory of each."""
    counts = Counts()
    for one in tallies:
        counts.add(one)
    print(
        f"{counts.messages.total()} messages in {counts.answers.total()} calls, {counts.batches} "
        f"batches, {counts.rounds} rounds of honest learners between them"
    )
    for rpc in sorted(counts.messages):
        words = {w: n for (name, w), n in counts.answers.items() if name == rpc}
        order = sorted(words, key=lambda w: (w not in {OK, WENT}, -words[w]))
        told = ", ".join(f"{w} {words[w]}" for w in order)
        print(f"{rpc:18}{counts.messages[rpc]:>9}  {told}")
    if roles := ", ".join(f"{who} {n}" for who, n in counts.callers.most_common()):
        print(f"calls by role: {roles}")
    for one in (x for x in tallies if x.memory_mb):
        print(_memory("a synchronizer's process", one.memory_mb))
        print("  grown within each: " + " ".join(f"{x:.1f}" for x in one.grown_mb))
        print(_memory("the process that calls it", one.callers_mb))


def _memory(whose: str, memory_mb: list[float]) -> str:
    """Memory after each world, and its slope once the process is warm."""
    text = f"{whose}, resident MiB after each world: " + " ".join(f"{x:.1f}" for x in memory_mb)
    late = memory_mb[len(memory_mb) // 2 :]
    if len(late) < 3:
        return text
    slope = linear_regression(range(len(late)), late).slope
    return f"{text}\n  slope over the second half: {slope:+.3f} MiB a world"


@click.command(help=__doc__)
@click.option(
    "--messages", default=1_000_000, show_default=True, help="Number of messages to send."
)
@click.option("--seed", default=0, show_default=True, help="Random seed.")
@click.option("--first", default=0, show_default=True, help="First batch.")
@click.option("--processes", default=2, show_default=True, help="Number of sending processes.")
@click.option("--shards", is_flag=True, help="Fuzz shards and a leader that has them.")
def main(messages: int, seed: int, first: int, processes: int, *, shards: bool) -> None:
    whole = Share(messages=messages, seed=seed, first=first)
    began = time.monotonic()
    try:
        if shards:
            tallies = [asyncio.run(fuzz_shards(messages, seed, first))]
        else:
            tallies = fuzz_in_processes(whole, processes)
    except FaultError as fault:
        print(fault)
        sys.exit(1)
    show(tallies)
    print(
        f"seed {seed}, {len(tallies)} processes, {time.monotonic() - began:.0f} s, "
        f"Python {platform.python_version()}, grpcio {grpc.__version__}"
    )
    print("no fault")


if __name__ == "__main__":
    main()

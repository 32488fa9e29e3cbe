"""The fuzz campaign for shards, which `fuzz_campaign` runs with --shards.

Each batch disturbs one round of a sharded run, and then sends mutated sessions to a shard that has
no other synchronizer. All of it runs in this process, in plaintext.
"""

import random
import tempfile
import traceback
from pathlib import Path
from typing import Final

from tests.support.fuzz.batches import BATCHES_PER_WORLD, Counts, FaultError
from tests.support.fuzz.leader import ErrorLog, errors_logged
from tests.support.fuzz.shard_sessions import commanded_shard, fuzz_session
from tests.support.fuzz.sharded_fleet import disturbed_fleet

SESSIONS_PER_BATCH: Final = 10

_ORDERED: Final = ("changes nothing: the outer step", "is merged without being rebased")
"""Errors that a shard rightly logs for a command to skip a step, or to use a base that it lacks."""


async def fuzz_shards(messages: int, seed: int, first: int = 0) -> Counts:
    """Sends at least so many messages, from batch ``first`` on.

    Raises:
        FaultError: at the first fault, with seed and batch.
    """
    counts = Counts()
    with errors_logged() as log:
        while counts.messages.total() < messages:
            with tempfile.TemporaryDirectory(prefix="proof-fuzz-") as name:
                try:
                    await _fuzz_world(Path(name), counts, log, messages, seed=seed, first=first)
                except Exception as error:
                    where = f"seed {seed}, batch {first + counts.batches}"
                    why = error if isinstance(error, FaultError) else traceback.format_exc()
                    raise FaultError("\n".join([f"{where}: {why}", *_unexpected(log)])) from error
    return counts


async def _fuzz_world(
    folder: Path, counts: Counts, log: ErrorLog, messages: int, *, seed: int, first: int
) -> None:
    async with (
        disturbed_fleet(folder, counts) as strangers,
        commanded_shard(folder / "commanded") as target,
    ):
        for _ in range(BATCHES_PER_WORLD):
            name = f"{seed} {first + counts.batches}"
            await strangers.round(random.Random(name))
            for number in range(SESSIONS_PER_BATCH):
                await fuzz_session(target, random.Random(f"{name} {number}"), counts)
            if _unexpected(log):
                raise FaultError("an error was logged")
            counts.batches += 1
            if counts.messages.total() >= messages:
                return


def _unexpected(log: ErrorLog) -> list[str]:
    return [line for line in log.lines if not any(text in line for text in _ORDERED)]

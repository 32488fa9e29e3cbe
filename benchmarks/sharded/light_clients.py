"""A process of learners without a model, which push prepared payloads and discard their updates.

python -m benchmarks.sharded.light_clients ANSWERS ADDRESS MODEL COUNT

The first line of standard input makes them join. Each later one has two numbers: the inner steps
to take, each after the pull of the one before, and the global step to wait for. Each line gets one
line of JSON in the file ANSWERS.
"""

import asyncio
import json
import sys
from pathlib import Path
from typing import TextIO

from benchmarks.sharded.llama import tensors_of
from benchmarks.speed.wire_stubs import Crowd
from decoupled_diloco.rpc.channel import tune_allocator


async def follow(answers: TextIO, address: str, model: str, count: int) -> None:
    """Carries out the orders on standard input."""
    # A thread that reads standard input would keep the process alive after an error.
    orders = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(orders)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
    async with Crowd(address, tensors_of(model), 1.0, num_gradients=count).running() as crowd:
        async for order in orders:
            if crowd.stubs:
                await _train(crowd, *map(int, order.split()))
            else:
                await crowd.grow(count, is_paced=False)
            print(json.dumps({"global_step": crowd.global_step}), file=answers, flush=True)


async def _train(crowd: Crowd, num_steps: int, global_step: int) -> None:
    for stub in crowd.stubs:
        stub.step_when_pulled(num_steps)
    while any(x.global_step < global_step for x in crowd.stubs):  # noqa: ASYNC110
        await asyncio.sleep(0.02)


if __name__ == "__main__":
    tune_allocator()
    with Path(sys.argv[1]).open("a") as file:
        asyncio.run(follow(file, sys.argv[2], sys.argv[3], int(sys.argv[4])))

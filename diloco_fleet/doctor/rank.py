"""One rank of ``diloco doctor --island``. It joins the group and times an all-reduce.

Its only argument is a `Slot` as JSON. It prints its seconds per all-reduce, or why it failed.
"""

import json
import os
import signal
import sys
import time
from datetime import timedelta
from typing import Final, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, TCPStore  # type: ignore[attr-defined]

from diloco_fleet.local.launch import die_with_parent

NUM_BYTES: Final = {"cpu": 16 << 20, "cuda": 256 << 20}
"""The size of the all-reduce. That for GPUs is large enough to fill a fast network."""

_REPEATS: Final = 5


class Slot(NamedTuple):
    """A rank's slot in the group, the store's address, and its patience in seconds."""

    rank: int
    local_rank: int
    world_size: int
    device: str
    host: str
    port: int
    timeout_s: float


def time_all_reduce(slot: Slot) -> float:
    """Returns the seconds of one all-reduce, and raises ``RuntimeError`` if its sum is wrong."""
    timeout = timedelta(seconds=slot.timeout_s)
    is_gpu = slot.device == "cuda"
    if is_gpu:
        torch.cuda.set_device(slot.local_rank)
    store = PrefixStore("ranks", TCPStore(slot.host, slot.port, timeout=timeout))
    dist.init_process_group(
        "nccl" if is_gpu else "gloo",
        store=store,
        rank=slot.rank,
        world_size=slot.world_size,
        timeout=timeout,
    )
    # An island also needs gloo, which chooses its interface differently from NCCL.
    over_gloo = dist.new_group(backend="gloo", timeout=timeout)
    values = torch.ones(NUM_BYTES[slot.device] // 4, dtype=torch.float32, device=slot.device)
    dist.all_reduce(values)
    if not values.eq(slot.world_size).all():
        raise RuntimeError("an all-reduce gave a wrong sum")
    dist.barrier(over_gloo)
    began = time.perf_counter()
    for _ in range(_REPEATS):
        dist.all_reduce(values)
    values[0].item()  # It waits for the GPU.
    seconds = (time.perf_counter() - began) / _REPEATS
    dist.barrier(over_gloo)
    dist.destroy_process_group()
    return seconds


def main() -> None:
    """Runs the rank. It ends with the doctor, even inside a collective."""
    if sys.platform == "linux":
        die_with_parent(os.getppid(), signal.SIGKILL)
    try:
        line = repr(time_all_reduce(Slot(*json.loads(sys.argv[1]))))
        code = 0
    except Exception as error:
        line = " ".join(f"{type(error).__name__}: {error}".split())
        code = 1
    os.write(sys.stdout.fileno(), f"\n{line}\n".encode())
    os._exit(code)  # The destructor of a broken group may hang, or print after that line.


if __name__ == "__main__":
    main()

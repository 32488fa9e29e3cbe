"""One process of a `DeviceFleet`: sets up its device and group, and calls one function."""

import faulthandler
import importlib
import json
import os
import sys
import traceback
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from benchmarks.harness import standin
from benchmarks.harness.contexts import check_no_other_context


def run(order: dict[str, Any]) -> None:
    """Carries out an order of `DeviceFleet.start`, and writes the answer."""
    has_device = order["device"] != "cpu"
    if order["is_simulated"] and has_device:
        standin.install(order["device"])
    if size := order["ranks"]:
        rank = order["rank"]
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank))
        os.environ.update(WORLD_SIZE=str(size), LOCAL_WORLD_SIZE=str(size))
        if has_device:
            torch.accelerator.set_device_index(rank)
        backend = "nccl" if has_device else "gloo"
        dist.init_process_group(backend, order["rendezvous"], rank=rank, world_size=size)
    function = getattr(importlib.import_module(order["module"]), order["function"])
    result = function(*order["arguments"])
    if size and order["device"] == "cuda":
        check_no_other_context(rank)
    Path(order["answer"]).write_text(json.dumps({"result": result}) + "\n")


def main() -> None:
    faulthandler.enable()
    try:
        run(json.loads(sys.argv[1], object_hook=lambda x: Path(x["$path"]) if "$path" in x else x))
    except Exception:
        traceback.print_exc()
        os._exit(1)  # Other threads may be waiting for another rank.
    sys.stdin.read()  # The other ranks may still need this one's connections.


if __name__ == "__main__":
    main()

"""Lets gloo stand for NCCL. It serves the device alone, so such a group refuses CPU tensors."""

import inspect

import torch.cuda.nccl
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d


def replace_nccl(kind: str) -> None:
    """Makes the backend "nccl" work for devices of this type."""
    create = c10d._new_process_group_helper

    def create_with_gloo(*arguments: object, **options: object) -> tuple[object, object]:
        given = inspect.signature(create).bind(*arguments, **options).arguments
        name = given["backend"]
        is_device_only = name in ("nccl", "undefined")
        backend = f"{kind}:gloo" if is_device_only else name.replace("nccl", "gloo")
        group, store = create(**given | {"backend": backend, "device_id": None})
        if group in c10d._world.pg_map:  # Programs choose their path by `get_backend`.
            c10d._world.pg_map[group] = name, store
        return group, store

    c10d._new_process_group_helper = create_with_gloo
    c10d.default_pg_nccl_timeout = dist.default_pg_timeout
    dist.is_nccl_available = lambda: True
    torch.cuda.nccl.version = lambda: (2, 27, 0)
    dist.Logger.set_runtime_stats_and_log = lambda _: None  # DDP has no timer for this device.

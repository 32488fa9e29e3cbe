"""Starts ranks without torchrun, so that each is a process that a benchmark can observe."""

from __future__ import annotations

from diloco_fleet.local.plan import free_ports


def rank_variables(num_ranks: int) -> list[dict[str, str]]:
    """Returns the environment variables of each rank of one job on loopback."""
    shared = {
        "WORLD_SIZE": str(num_ranks),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_ports(0)[0]),
        "GLOO_SOCKET_IFNAME": "lo",
        "OMP_NUM_THREADS": "1",
        "no_proxy": "*",
    }
    return [shared | {"RANK": str(rank)} for rank in range(num_ranks)]

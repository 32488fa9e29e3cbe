"""Reads from NCCL's log which network it uses, and checks what RDMA needs of this node."""

import ctypes
import re
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from diloco_fleet.doctor.findings import Finding, IslandCheck, skipped
from diloco_fleet.view.learner_table import size

_NETWORK: Final = re.compile(r"NCCL INFO Using network (.+)")
_CHANNEL: Final = re.compile(r"\] via NET/([^/\n]+)/\d+(\S*)")
_DEVICES: Final = re.compile(r"NCCL INFO NET/IB ?: Using (.+)")
_PROVIDER: Final = re.compile(r"NET/OFI Selected [Pp]rovider is ([\w;]+)")
_LINK_LAYERS: Final = {"/IB": "InfiniBand", "/RoCE": "RoCE"}
_CAP_IPC_LOCK: Final = 1 << 14


class Transport(NamedTuple):
    """The network between nodes, in words, and whether it is plain TCP."""

    name: str
    is_sockets: bool


def read_transport(log: str) -> Transport | None:
    """Returns the transport in the ``NCCL_DEBUG=INFO`` logs of a node's ranks, if they name one."""
    channels = _CHANNEL.findall(log)
    if not channels and "via P2P/MNNVL" in log:
        return Transport("NVLink between nodes", is_sockets=False)
    # NCCL also lists networks that it then rejects, so only its choice and its channels count.
    networks = {x for x, _ in channels} or {x.strip() for x in _NETWORK.findall(log)}
    if not networks:
        return None
    if "Socket" in networks:
        return Transport("TCP sockets", is_sockets=True)
    network = min(networks)
    devices = " ".join(_DEVICES.findall(log))
    name = f"the plugin {network}"
    is_sockets = False
    if provider := "Libfabric" in network and _PROVIDER.search(log):
        name += f" with the provider {provider[1]}"
        is_sockets = provider[1].startswith(("tcp", "sockets"))
    elif network.startswith("IB"):
        layers = " and ".join(words for mark, words in _LINK_LAYERS.items() if mark in devices)
        name = (layers or "InfiniBand or RoCE") + ("" if network == "IB" else f" through {name}")
    if any("GDRDMA" in flags for _, flags in channels):
        name += ", with GPUDirect RDMA"
    return Transport(name, is_sockets)


def check_transport(transport: Transport | None, where: str, num_nodes: int) -> Finding:
    """Judges the transport of the nodes that ``where`` names."""
    if transport is None:
        return skipped(IslandCheck.TRANSPORT, f"NCCL's log names no network on {where}")
    values = {"transport": transport.name}
    if num_nodes == 1:
        detail = f"NCCL would reach another node over {transport.name}"
        return Finding(IslandCheck.TRANSPORT, detail, values)
    found = Finding(IslandCheck.TRANSPORT, f"NCCL uses {transport.name} on {where}", values)
    if transport.is_sockets:
        return found.warn(
            "every step's traffic crosses TCP: give the nodes RDMA devices and libibverbs, or your "
            "cloud's NCCL plugin, and check NCCL_IB_DISABLE, NCCL_IB_HCA and NCCL_NET; without a "
            "fast network, make each node an island of its own"
        )
    return found


def check_rdma(num_nodes: int, root: Path = Path("/")) -> Iterator[Finding]:
    """Checks the devices, library and locked memory, which NCCL would silently do without."""
    devices = sorted(x.name for x in (root / "sys/class/infiniband").glob("*"))
    found = Finding(IslandCheck.RDMA, f"this node has {', '.join(devices)}")
    if not devices:
        yield skipped(IslandCheck.RDMA, "this node has no RDMA device")
    elif not _has_libibverbs():
        found = Finding(IslandCheck.RDMA, f"{found.detail}, but libibverbs is missing")
        yield found.warn("install libibverbs1 and ibverbs-providers, or your system's rdma-core")
    elif not any((root / "dev/infiniband").glob("uverbs*")):
        found = Finding(IslandCheck.RDMA, f"{found.detail}, but /dev/infiniband has none of them")
        yield found.warn("request the RDMA device resource, or pass --device /dev/infiniband")
    else:
        yield found
    if (devices or num_nodes > 1) and (limit := _lockable_bytes(root)) is not None:
        detail = f"locked memory is limited to {size(limit)}"
        yield Finding(IslandCheck.RDMA, detail, {"locked_bytes": limit}).warn(
            "RDMA needs it unlimited: use ulimit -l unlimited, Docker's --ulimit memlock=-1, or "
            "LimitMEMLOCK=infinity in the service of containerd or slurmd"
        )


def _has_libibverbs() -> bool:
    for name in ("libibverbs.so", "libibverbs.so.1"):  # as NCCL tries them
        with suppress(OSError):
            ctypes.CDLL(name)
            return True
    return False


def _lockable_bytes(root: Path) -> int | None:
    """Returns the limit on locked memory, or None if there is none for this process."""
    with suppress(OSError):
        status = (root / "proc/self/status").read_text(errors="replace")
        if (held := re.search(r"CapEff:\s*(\w+)", status)) and int(held[1], 16) & _CAP_IPC_LOCK:
            return None
    limit, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    return None if limit == resource.RLIM_INFINITY else limit

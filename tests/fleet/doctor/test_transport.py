"""The transport in NCCL's log, and what RDMA needs of a node.

The lines have the forms of logs in the issue trackers of NCCL and its plugins, from NCCL 2.3 on.
"""

import resource

import pytest

from diloco_fleet.doctor import transport
from diloco_fleet.doctor.transport import Transport, check_rdma, check_transport, read_transport
from tests.support.messages import mentions

LOGS = {
    "2.3 without a device": (
        "NET/IB : Using interface eth0 for sideband communication",
        "Net/IB: call to devices() returned 0 devices.",
        "Using network Socket",
    ),
    "2.4 names no network": (
        "NET/IB : No device found.",
        "NET/Socket : Using [0]ens3:10.0.0.1<0>",
        "Ring 00 : 15 -> 0 [receive] via NET/Socket/0",
    ),
    "2.5 with both link layers": (
        "NET/IB : Using [0]mlx5_1:1/IB [1]mlx5_2:1/RoCE ; OOB eth0:10.0.0.1<0>",
        "Channel 01 : 2[c7000] -> 0[87000] [receive] via NET/IB/5/GDRDMA",
    ),
    "no libibverbs": (
        "Failed to open libibverbs.so[.1]",
        "NET/Socket : Using [0]eth0:10.0.0.1<0>",
        "Using non-device net plugin version 0",
        "Using network Socket",
    ),
    "2.19 on RoCE": (
        "NET/IB : Using [0]mlx5_10:1/RoCE [1]mlx5_11:1/RoCE [RO]; OOB enp220s0np0:10.0.0.1<0>",
        "Using network IB",
        "Channel 00/0 : 0[0] -> 1[0] [send] via NET/IB/4",
    ),
    "2.22 with HPC-X": (
        "NET/IB : Using [0]mlx5_0:1/RoCE [1]mlx5_1:1/RoCE [RO]; OOB eth0:10.0.0.1<0>",
        "Using network IBext_v8",
        "Channel 03/0 : 47[7] -> 39[7] [receive] via NET/IBext_v8/2",
    ),
    "SHARP": (
        "NET/IB : Using [0]mlx5_0:1/IB/SHARP [RO]; OOB ibp25s0:10.0.0.1<0>",
        "Using network IBext",
    ),
    "with GIN": (
        "NET/IB : Using [0]mlx5_0:1/IB [RO]; OOB eth0:10.0.0.1<0>",
        "Initialized NET plugin IB",
        "Assigned GIN plugin GIN_IB_GDAKI to comm",
        "Using network IB",
    ),
    "2.12 on EFA": (
        "NET/OFI Selected Provider is efa (found 4 nics)",
        "Using network AWS Libfabric",
        "Channel 00/0 : 0[35000] -> 1[f5000] [receive] via NET/AWS Libfabric/1/GDRDMA",
    ),
    "later on EFA": (
        "NET/OFI Selected provider is efa, fabric is efa-direct (found 16 nics)",
        "Using network Libfabric",
    ),
    "EFA's plugin without EFA": (
        "NET/OFI Selected provider is tcp, fabric is 10.0.0.0/20 (found 1 nics)",
        "Using network Libfabric",
    ),
    "another plugin": ("Using network FasTrak",),
    "one NVLink domain": ("Using network Socket", "Channel 00/0 : 3[3] -> 4[0] via P2P/MNNVL"),
    "two NVLink domains": (
        "Channel 00/0 : 0[0] -> 1[1] via P2P/MNNVL",
        "Channel 00/0 : 4[0] -> 3[3] [receive] via NET/Socket/0/Shared",
    ),
}
SOCKETS = Transport("TCP sockets", is_sockets=True)
GPUDIRECT = ", with GPUDirect RDMA"


@pytest.mark.parametrize(
    ("log", "expected"),
    [
        ("2.3 without a device", SOCKETS),
        ("2.4 names no network", SOCKETS),
        ("2.5 with both link layers", ("InfiniBand and RoCE" + GPUDIRECT, False)),
        ("no libibverbs", SOCKETS),
        ("2.19 on RoCE", ("RoCE", False)),
        ("2.22 with HPC-X", ("RoCE through the plugin IBext_v8", False)),
        ("SHARP", ("InfiniBand through the plugin IBext", False)),
        ("with GIN", ("InfiniBand", False)),
        ("2.12 on EFA", ("the plugin AWS Libfabric with the provider efa" + GPUDIRECT, False)),
        ("later on EFA", ("the plugin Libfabric with the provider efa", False)),
        ("EFA's plugin without EFA", ("the plugin Libfabric with the provider tcp", True)),
        ("another plugin", ("the plugin FasTrak", False)),
        ("one NVLink domain", ("NVLink between nodes", False)),
        ("two NVLink domains", SOCKETS),
    ],
)
def test_the_transport_is_read_from_the_log(log, expected):
    text = "".join(f"node:11:42 [0] NCCL INFO {line}\n" for line in LOGS[log])
    assert read_transport(text) == expected


def test_a_log_without_a_choice_gives_no_guess():
    assert read_transport("node:1:1 [0] NCCL INFO NET/IB : Using [0]mlx5_0:1/IB\n") is None
    assert check_transport(None, "node 0", 2).status == "skip"


def test_sockets_are_a_warning_only_between_nodes():
    assert check_transport(SOCKETS, "node 0", 1).status == "ok"
    assert check_transport(Transport("RoCE", is_sockets=False), "node 0", 2).status == "ok"
    found = check_transport(SOCKETS, "node 1", 2)
    assert found.status == "warn"
    assert mentions(f"{found.detail} {found.remedy}", "node 1", "libibverbs")


DEVICE, NODE = "sys/class/infiniband/mlx5_0", "dev/infiniband/uverbs0"
UNLIMITED = resource.RLIM_INFINITY


@pytest.mark.parametrize(
    ("files", "has_library", "limit", "num_nodes", "warnings"),
    [
        ([], False, 65536, 1, []),
        ([], False, 65536, 2, ["locked memory"]),
        ([DEVICE, NODE], True, UNLIMITED, 2, []),
        ([DEVICE, NODE], False, 65536, 1, ["libibverbs", "locked memory"]),
        ([DEVICE], True, UNLIMITED, 2, ["/dev/infiniband"]),
        ([DEVICE, NODE, "proc/self/status"], True, 65536, 2, []),
    ],
)
def test_rdma_needs_its_library_devices_and_locked_memory(
    tmp_path, monkeypatch, *, files, has_library, limit, num_nodes, warnings
):
    for name in files:
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text("CapEff:\t0000000000004000\n")  # CAP_IPC_LOCK
    monkeypatch.setattr(transport, "_has_libibverbs", lambda: has_library)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (limit, limit))
    found = [x for x in check_rdma(num_nodes, tmp_path) if x.status == "warn"]
    assert all(word in x.detail and x.remedy for word, x in zip(warnings, found, strict=True))

"""`diloco doctor --island`, with two nodes on this machine and gloo."""

import json
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from click.testing import CliRunner

from decoupled_diloco.errors import EXIT_RETRY, Reason, UsageError
from decoupled_diloco.rpc.channel import Address
from diloco_fleet.commands.doctor import command
from diloco_fleet.doctor import island
from diloco_fleet.doctor.nodes import Nodes, read_nodes
from diloco_fleet.doctor.transport import Transport
from diloco_fleet.local.plan import free_ports
from tests.support.messages import mentions

POD = {"PET_NNODES": "2", "PET_NODE_RANK": "1", "PET_MASTER_ADDR": "a", "PET_NPROC_PER_NODE": "8"}
SRUN = {"SLURM_STEP_NUM_NODES": "2", "SLURM_NODEID": "1", "SLURM_LOCALID": "0", "MASTER_ADDR": "a"}
RANK = {"GROUP_WORLD_SIZE": "2", "GROUP_RANK": "1", "LOCAL_WORLD_SIZE": "4", "LOCAL_RANK": "0"}
SECOND = Nodes(count=2, index=1, address=Address("a", 29501), num_ranks=8)


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        ({}, Nodes()),
        ({"SLURM_NNODES": "2", "SLURM_NODEID": "0"}, Nodes()),
        (POD, SECOND),
        (POD | {"PET_NNODES": "1:2", "SLURM_LOCALID": "1"}, SECOND),
        (POD | {"PET_MASTER_PORT": "70"}, replace(SECOND, address=("a", 71))),
        (POD | {"PET_RDZV_ENDPOINT": "[::1]:70"}, replace(SECOND, address=("::1", 71))),
        (POD | {"PET_NPROC_PER_NODE": "gpu"}, replace(SECOND, num_ranks=None)),
        (SRUN, replace(SECOND, num_ranks=None)),
        (SRUN | {"SLURM_LOCALID": "3"}, replace(SECOND, num_ranks=None, is_spare=True)),
        (
            POD | RANK | {"MASTER_ADDR": "b", "MASTER_PORT": "70", "LOCAL_RANK": "2"},
            replace(SECOND, address=("b", 71), num_ranks=4, is_spare=True),
        ),
    ],
)
def test_a_node_finds_its_place(environ, expected):
    assert read_nodes(environ) == expected


@pytest.mark.parametrize(
    "wrong",
    [
        {"PET_NNODES": "two"},
        {"PET_NNODES": "0"},
        {"PET_NODE_RANK": "2"},
        {"PET_NODE_RANK": ""},
        {"PET_MASTER_ADDR": ""},
    ],
)
def test_a_wrong_variable_is_named(wrong):
    with pytest.raises(UsageError, match=next(iter(wrong))):
        read_nodes(POD | wrong)


@pytest.fixture
def port(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    return free_ports(0)[0]


def doctor(port, index, *arguments):
    environ = POD | {"PET_MASTER_ADDR": "127.0.0.1", "PET_MASTER_PORT": str(port - 1)}
    environ["PET_NODE_RANK"] = str(index)
    how = {"standalone_mode": False, "catch_exceptions": False, "env": environ}
    result = CliRunner().invoke(command, ["--json", "--device", "cpu", *arguments], **how)
    return result.return_value, json.loads(result.stdout)["findings"]


def on_nodes(port, *counts):
    """Node i believes that there are ``counts[i]`` nodes."""

    def examine(index):
        nodes = Nodes(count=counts[index], index=index, address=Address("127.0.0.1", port))
        return island.examine_island(nodes, "cpu", 60)

    with ThreadPoolExecutor(len(counts)) as pool:
        return list(pool.map(examine, range(len(counts))))


@pytest.mark.integration
def test_two_nodes_form_a_group_and_report_the_same(port):
    first, second = on_nodes(port, 2, 2)
    assert first == second
    assert [(x.check, x.status) for x in first] == [
        ("nodes", "ok"), ("collective", "ok"), ("transport", "skip"),
    ]  # fmt: skip
    assert first[0].values == {"nodes": 2, "ranks": 2}
    assert first[1].values["bus_bytes_per_s"] > 0


@pytest.mark.release
def test_a_rank_that_fails_gives_its_error_on_all_nodes(port, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "absent0")
    for findings in on_nodes(port, 2, 2):
        assert findings[1].reason is Reason.UNAVAILABLE
        assert "absent0" in findings[1].detail


def test_only_the_node_on_sockets_is_warned_of(port, monkeypatch):
    transports = [Transport("RoCE", is_sockets=False), Transport("TCP sockets", is_sockets=True)]
    monkeypatch.setattr(island, "resolve_device", lambda _: island.torch.device("cuda"))
    monkeypatch.setattr(island.torch.cuda, "device_count", lambda: 8)
    monkeypatch.setattr(
        island, "_run_ranks", lambda meeting, *_: (0.5, "", transports[meeting.nodes.index])
    )
    (nodes, collective, fast, slow), _ = on_nodes(port, 2, 2)
    assert nodes.values["ranks"] == 16
    assert collective.values["bus_bytes_per_s"] == 2**29 * 2 * 15 / 16
    assert (fast.status, slow.status) == ("ok", "warn")
    assert mentions(slow.detail, "sockets", "node 1")


@pytest.mark.parametrize("index", [0, 1])
def test_a_missing_node_is_named_within_the_wait(port, index):
    code, findings = doctor(port, index, "--island", "--wait-seconds", "0.1")
    assert (code, findings[0]["check"], findings[1]["check"]) == (EXIT_RETRY, "nodes", "rdma")
    assert mentions(findings[0]["detail"], f"node {1 - index}", "0.1 s")


def test_a_port_in_use_is_a_usage_error(port):
    with socket.create_server(("127.0.0.1", port)):
        assert doctor(port, 0, "--island")[1][0]["reason"] == "PORT_IN_USE"


def test_without_torch_the_rest_is_still_checked(port, monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", None)
    _, findings = doctor(port, 0, "--island")
    assert (findings[0]["reason"], findings[1]["check"]) == ("DEVICE_UNAVAILABLE", "rdma")


def test_without_the_flag_the_variables_are_ignored(port, tmp_path):
    with socket.create_server(("127.0.0.1", port)) as meeting:
        meeting.setblocking(False)
        arguments = "--address", f"127.0.0.1:{free_ports(0)[0]}", "--run-dir", str(tmp_path)
        assert doctor(port, 1, *arguments)[1][0]["check"] == "address"
        with pytest.raises(BlockingIOError):
            meeting.accept()

"""`make test-gpu`: learners and islands on this machine's GPUs. Others use the stand-in.

Started on several nodes with torchrun's variables, as `diloco doctor --island` is, the islands span
all of them.
"""

import hashlib
import os
import subprocess
import sys
from contextlib import ExitStack, closing

import click
import pytest
import torch
from safetensors.torch import load_file, save

from benchmarks.harness.released import ROOT
from benchmarks.harness.standin.observations import HAZARD_LOG
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.rpc.channel import Address, is_loopback
from diloco_fleet.commands.doctor import text_of
from diloco_fleet.doctor.findings import exit_code_of
from diloco_fleet.doctor.island import Meeting, check_group
from diloco_fleet.doctor.nodes import Nodes, read_nodes
from diloco_fleet.doctor.transport import check_rdma
from diloco_fleet.local.plan import free_ports
from learner_client import load_published
from tests.gpu import training
from tests.support.devices import TEST_DEVICE
from tests.support.tiers import for_release

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

ROUNDS = 48
WAIT_S = 240


@pytest.fixture(scope="module")
def meeting():
    with ExitStack() as stack:
        try:
            nodes = read_nodes(os.environ) if "TEST_DEVICE" in os.environ else Nodes()
            if nodes.is_spare:
                pytest.skip("another process acts for this node")
            found = stack.enter_context(closing(Meeting(nodes, WAIT_S)))
            found.share("arrived", None)
        except DilocoError as error:
            raise pytest.fail.Exception(error.message, pytrace=False) from None
        yield found


def ranks_per_node(kind, meeting):
    if kind in training.SINGLE:
        return 1
    nodes, needed = meeting.nodes, {"ddp": 1, "fsdp2": 1, "tp": 2, "fsdp2+tp": 4}[kind]
    has_gpus = TEST_DEVICE == "cuda"
    available = torch.cuda.device_count() if has_gpus else -(-max(needed, 2) // nodes.count)
    count = min(meeting.share(f"{kind} ranks", nodes.num_ranks or available))
    count = 1 << count.bit_length() - 1
    if count * nodes.count < needed:
        pytest.skip(f"{kind} needs {needed} GPUs")
    if "tp" in kind and nodes.count.bit_count() > 1:
        pytest.skip(f"{kind} needs a number of nodes that is a power of two")
    return count


def run_fleet(kind, num_ranks, meeting, fleet):
    """Runs this node's ranks, and on node 0 the synchronizer."""
    nodes, is_single = meeting.nodes, kind in training.SINGLE
    port, rendezvous = meeting.share(f"{kind} ports", free_ports(0, 0))[0]
    variables = {k: x for k, x in os.environ.items() if not k.startswith("PET_")}
    variables["PYTHONPATH"] = os.pathsep.join(filter(None, (str(ROOT), os.getenv("PYTHONPATH"))))
    folder = fleet.folder
    if fleet.is_simulated:
        variables[HAZARD_LOG] = str(fleet.hazard_log)
        variables.pop("CUDA_VISIBLE_DEVICES", None)
    host = own_host = nodes.address.host
    if is_loopback(nodes.address):
        variables = {"GLOO_SOCKET_IFNAME": "lo"} | variables
    else:
        own_host = "::" if ":" in host else "0.0.0.0"
    if nodes.count > 1:
        variables["DILOCO_INSECURE"] = "true"
    serve = [
        *("-m", "synchronizer_server.cli", "serve", f"--address={Address(own_host, port)}"),
        *(f"--store={folder / 'store'}", f"--total-global-steps={ROUNDS}", "--sync-interval=4"),
        *("--num-fragments=4", "--strategy=balanced", "--codec-up=fp32", "--codec-down=fp32"),
        # All elements of a marker must rise alike, which the rounding in flattening would spoil.
        *("--recipe=fast", "--outer-optimizer=nesterov", "--num-learners=1"),
    ]
    torchrun = [
        *("-m", "torch.distributed.run", f"--nnodes={nodes.count}", f"--node-rank={nodes.index}"),
        *(f"--master-addr={host}", f"--master-port={rendezvous}", f"--nproc-per-node={num_ranks}"),
    ]
    script = [training.__file__, kind, TEST_DEVICE, str(Address(host, port)), str(folder)]
    train = script if is_single else torchrun + script
    with ExitStack() as stack:
        for arguments in (train,) if nodes.index else (serve, train):
            process = subprocess.Popen([sys.executable, *arguments], cwd=folder, env=variables)
            stack.enter_context(process)
            stack.callback(process.terminate)
        assert process.wait(280) == 0


@pytest.mark.release
def test_the_ranks_of_all_nodes_form_one_group(meeting, on_device, capsys, record_property):
    record_property("num_nodes", meeting.nodes.count)
    device = "cpu" if on_device.is_simulated else on_device.device  # The check reads NCCL's log.
    findings = [*check_group(meeting, device), *check_rdma(meeting.nodes.count)]
    with capsys.disabled():
        click.echo("\n".join(["", *map(text_of, findings)]))
    assert exit_code_of(findings) == 0


@pytest.mark.parametrize(
    "kind", ["single", "fsdp2", *for_release("compiled", "ddp", "tp", "fsdp2+tp")]
)
def test_every_copy_is_whole_and_all_ranks_end_with_the_published_weights(
    kind, meeting, on_device, tmp_path
):
    with ExitStack() as stack:
        if kind in training.SINGLE:  # Each node tests its own.
            meeting = stack.enter_context(closing(Meeting(Nodes(), WAIT_S)))
        num_ranks = ranks_per_node(kind, meeting)
        run_fleet(kind, num_ranks, meeting, on_device)
        first = meeting.nodes.index * num_ranks
        ranks = [load_file(tmp_path / f"rank-{first + x}") for x in range(num_ranks)]
        records = [(x.pop("spreads"), x.pop("losses")) for x in ranks]
        digests = meeting.share(kind, [hashlib.sha256(save(x)).hexdigest() for x in ranks])
    for spreads, losses in records:
        assert spreads.max() < training.RISE / 4, "a step saw a torn update"
        assert losses[-1] < 0.5 * losses[0]
    assert len(set().union(*digests)) == 1, "the ranks ended with different weights"
    if meeting.nodes.index == 0:
        assert_published(ranks[0], tmp_path / "store")


def assert_published(weights, store):
    torch.manual_seed(0)
    published = training.Model(training.WIDTHS[TEST_DEVICE])
    initial = [x.detach().clone() for x in published.marker.parameters()]
    assert load_published(published, store) == ROUNDS
    for marker, first in zip(published.marker.parameters(), initial, strict=True):
        low, high = (marker - first).aminmax()
        assert low > training.RISE, "the steps did not reach the synchronizer"
        assert high - low < training.RISE / 4, "a push mixed different steps or weights"
    torch.testing.assert_close(weights, dict(published.state_dict()), rtol=0, atol=0)

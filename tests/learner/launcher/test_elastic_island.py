"""An island of real nodes trains on without a lost one, and takes it back."""

import contextlib
import json
import os
import shlex
import signal
import sys
from collections import Counter
from itertools import pairwise

import pytest

from benchmarks.harness.process import SYNCHRONIZER, Process, wait_while_running
from benchmarks.harness.released import ROOT
from decoupled_diloco.processes import descendants
from diloco_fleet.admin.operator_client import OperatorClient
from diloco_fleet.local.plan import free_ports
from diloco_fleet.report.data_ledger import compute_ledger
from diloco_fleet.report.records import read_metrics
from learner_client.data.order import SampleOrder
from tests.support.fleet import elastic_island
from tests.support.fleet.elastic_island import BATCH, NUM_SAMPLES, WIDTH

pytestmark = pytest.mark.integration

LAUNCHER = sys.executable, "-m", "tests.support.fleet.launcher", "train"
TORCHRUN = sys.executable, "-m", "torch.distributed.run"
NUM_STEPS = 25
"""The island takes at least so many steps at each size, which are several syncs."""


class Nodes:
    """A synchronizer, and the nodes of one island, with the variables that the chart gives them."""

    def __init__(self, folder, stack):
        self.folder = folder
        self._stack = stack
        self._running = {}
        self._num_incarnations = 0

    def prepare(self, *script, count=2, data_mode="leases", tokens="1B"):
        port, master_port = free_ports(0, 0)
        self.address = f"127.0.0.1:{port}"
        (self.folder / "metrics").mkdir()
        flags = (
            f"serve --address={self.address} --num-learners=1 --total-tokens={tokens} "
            f"--data-mode={data_mode} --recipe=fast --num-fragments=2 --overlap=1 "
            "--sync-interval=6 --journal=metrics/synchronizer.jsonl"
        )
        self.hub = self._start("hub", [*SYNCHRONIZER, *flags.split()], {})
        self._variables = {
            "DILOCO_ADDRESS": self.address,
            "DILOCO_COMMAND": shlex.join([*TORCHRUN, *script]),
            "DILOCO_LEARNER_ID": "a",
            "DILOCO_MIN_NODES": "1",
            "DILOCO_CHECKPOINTS": "checkpoints",
            "DILOCO_CHECKPOINT_EVERY_S": "0.1",
            "GLOO_SOCKET_IFNAME": "lo",
            "PYTHONPATH": str(ROOT),
            "PET_NNODES": str(count),
            "PET_MASTER_ADDR": "127.0.0.1",
            "PET_MASTER_PORT": str(master_port),
            "PET_RDZV_CONF": "last_call_timeout=2",
        }

    def start(self, index, **variables):
        own = self._variables | {"PET_NODE_RANK": str(index)} | variables
        run_dir = f"--run-dir=node-{index}" if index else "--run-dir=."
        self._running[index] = node = self._start(f"node-{index}", [*LAUNCHER, run_dir], own)
        self._stack.callback(send_to_all, node, signal.SIGKILL)
        return node

    def wait_for_checkpoint(self):
        self.hub.wait_until((self.folder / "checkpoints/a.safetensors").exists, "a checkpoint")

    def kill(self, index):
        send_to_all(self._running.pop(index), signal.SIGKILL)

    def stop(self, index):
        return self._running.pop(index).stop()

    def wait_for_training(self, num_ranks):
        """Waits until a new incarnation of this size has trained, and returns its number."""

        def find():
            for number, lines in self.traces().items():
                is_new = number > self._num_incarnations
                if is_new and len(lines) > NUM_STEPS and lines[0]["num_ranks"] == num_ranks:
                    return number
            return None

        processes = [self.hub, *self._running.values()]
        self._num_incarnations = wait_while_running(processes, find, f"{num_ranks} ranks train")
        return self._num_incarnations

    def traces(self, rank=0):
        """Returns the lines that a rank has written, by incarnation."""
        files = {int(x.stem.split("-")[0]): x for x in self.folder.glob(f"*-{rank}.trace")}
        return {k: [*map(json.loads, files[k].read_text().split("\n")[:-1])] for k in sorted(files)}

    def status(self):
        with OperatorClient(self.address) as operator:
            return operator.status()

    def size(self):
        """Returns the size in the status, and whether the status warns of it."""
        status = self.status()
        warnings = [x.reason for x in status.warnings if not x.resolved]
        return status.learners[0].labels["elastic_nodes"], "ISLAND_SHRUNK" in warnings

    def drain(self):
        with OperatorClient(self.address) as operator:
            operator.drain("a", "")
        return [x.wait() for x in self._running.values()]

    def _start(self, name, command, variables):
        return Process(self._stack, command, self.folder / name, variables, cwd=self.folder)


@pytest.fixture
def nodes(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Nodes(tmp_path, stack)


def send_to_all(node, number):
    """Signals all processes of a node at once. Its ranks have sessions of their own."""
    if not node.has_ended():
        for pid in (node.pid, *descendants(node.pid)):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)


def assert_state_is_kept(nodes):
    """Each incarnation begins with a trained model, and an optimizer state of the last one."""
    first, *later = traces = [x for x in nodes.traces().values() if len(x) > 1]
    for before, after in pairwise(traces):
        assert after[0]["optimizer"] in [x["optimizer"] for x in before]
    assert later[-1][0]["optimizer"][0] > 0
    assert later[-1][0]["error"] < 0.9 * first[0]["error"]
    assert later[-1][-1]["error"] < 0.5 * first[0]["error"]
    for number, lines in nodes.traces(rank=1).items():
        for own, other in zip(lines, nodes.traces()[number], strict=False):
            assert (own["error"], own["optimizer"]) == (other["error"], other["optimizer"])
    assert "FRESH_STATE" not in nodes.hub.output()


def assert_data_and_tokens_are_accounted(nodes, *, num_kills):
    metrics = read_metrics(nodes.folder / "metrics")
    ledger = compute_ledger(x.data for x in metrics.rounds)
    assert (ledger.twice, ledger.skipped, ledger.unlisted, ledger.set_aside) == (0, 0, 0, ())
    lines = [x for rank in range(3) for trace in nodes.traces(rank).values() for x in trace]
    trained = Counter(sample for line in lines for sample in line["samples"])
    order = SampleOrder(NUM_SAMPLES, epoch=0, seed=0)
    ranges = [range(start, stop) for x in metrics.rounds for _, start, stop in x.data.ranges]
    merged = {order[position] for each in ranges for position in each}
    assert merged <= trained.keys(), "no sample counts as merged unless a rank has trained it"
    assert len(merged) > len(trained) / 2
    assert trained.total() - len(trained) <= ledger.returned, "the account has every repetition"
    # A kill may come between a step's trace and its report.
    unreported = trained.total() * WIDTH - nodes.status().num_tokens
    assert abs(unreported) <= num_kills * 2 * BATCH * WIDTH


@pytest.mark.release
@pytest.mark.parametrize("parallelism", ["ddp", "fsdp"])
def test_an_island_shrinks_grows_and_outlives_its_first_node(nodes, parallelism):
    nodes.prepare(elastic_island.__file__, parallelism)
    first = nodes.start(0)
    nodes.start(1)
    nodes.wait_for_training(num_ranks=2)
    nodes.wait_for_checkpoint()

    nodes.kill(1)
    shrunk = nodes.wait_for_training(num_ranks=1)
    assert nodes.size() == ("1/2", True)
    assert "trains on 1 of 2 nodes" in first.output()

    nodes.start(1)
    nodes.wait_for_training(num_ranks=2)
    assert nodes.size() == ("2/2", False)
    traces = nodes.traces()
    assert traces[shrunk + 1][0]["optimizer"] == traces[shrunk][-1]["optimizer"], "no step is lost"

    nodes.kill(0)
    nodes.start(0)
    nodes.wait_for_training(num_ranks=2)
    assert nodes.drain() == [80, 80]
    assert_state_is_kept(nodes)
    assert_data_and_tokens_are_accounted(nodes, num_kills=2)


def test_a_run_without_leases_is_refused_before_the_command_starts(nodes):
    nodes.prepare("missing.py", data_mode="shards")
    node = nodes.start(0)
    assert node.wait() == 64
    assert "without --data-mode shards" in node.output()
    assert "missing.py" not in node.output()
    assert not nodes.status().learners


@pytest.mark.release
def test_three_nodes_lose_no_step_when_one_is_stopped_and_started(nodes):
    nodes.prepare(elastic_island.__file__, "fsdp", count=3)
    for index in range(3):
        nodes.start(index, DILOCO_MIN_NODES="2", DILOCO_CHECKPOINT_EVERY_S="3600")
    whole = nodes.wait_for_training(num_ranks=3)
    assert nodes.stop(1) == 143
    shrunk = nodes.wait_for_training(num_ranks=2)
    nodes.start(1, DILOCO_MIN_NODES="2")
    nodes.wait_for_training(num_ranks=3)
    assert nodes.drain() == [80, 80, 80]
    traces = nodes.traces()
    for number in (whole, shrunk):
        assert traces[number + 1][0]["optimizer"] == traces[number][-1]["optimizer"]
    assert_state_is_kept(nodes)
    assert_data_and_tokens_are_accounted(nodes, num_kills=0)


@pytest.mark.release
def test_a_node_that_hangs_is_left_out_until_it_wakes_up(nodes):
    nodes.prepare(elastic_island.__file__, "ddp")
    timeouts = {"DILOCO_STEP_TIMEOUT_S": "10", "DILOCO_STOP_TIMEOUT_S": "2"}
    _, second = (nodes.start(index, **timeouts) for index in range(2))
    nodes.wait_for_training(num_ranks=2)
    nodes.wait_for_checkpoint()
    send_to_all(second, signal.SIGSTOP)
    nodes.wait_for_training(num_ranks=1)
    send_to_all(second, signal.SIGCONT)
    nodes.wait_for_training(num_ranks=2)
    assert nodes.drain() == [80, 80]
    assert_state_is_kept(nodes)
    assert_data_and_tokens_are_accounted(nodes, num_kills=1)


@pytest.mark.release
def test_only_the_node_whose_rank_crashes_ends_and_the_rest_completes_the_run(nodes):
    nodes.prepare(elastic_island.__file__, "ddp", tokens="20k")
    first, second = nodes.start(0), nodes.start(1)
    nodes.wait_for_training(num_ranks=2)
    nodes.wait_for_checkpoint()
    os.kill([*descendants(second.pid)][-1], signal.SIGKILL)
    assert (second.wait(), first.wait()) == (1, 0)
    assert 20_000 <= nodes.status().num_tokens < 21_000
    assert_state_is_kept(nodes)
    assert_data_and_tokens_are_accounted(nodes, num_kills=1)


@pytest.mark.release
def test_a_broken_script_is_not_restarted_and_a_node_without_the_first_gives_up(nodes):
    (nodes.folder / "broken.py").write_text("import flash_attention_9")
    nodes.prepare("broken.py")
    assert nodes.start(0).wait() == 64
    second = nodes.start(1, DILOCO_JOIN_TIMEOUT_S="20", PET_RDZV_CONF="read_timeout=1")
    assert second.wait() == 75
    assert "needs the first node" in second.output()

"""Megatron-Core from PyPI trains as islands. Only the ranks import it, because they patch torch."""

import contextlib
import json
import shutil
import signal
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.support.fleet.view import read_lines
from tests.support.learner.island_ranks import Job
from tests.support.learner.published_kit import bits, run_export, synchronizer
from tests.trainers.launched import EXAMPLES, Launched

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

CASES_MODULE = "tests.trainers.megatron_cases"
GLOBAL_STEPS = 40

TENSOR, PIPELINE = "tensor_model_parallel_size", "pipeline_model_parallel_size"
DISTRIBUTED = {"use_distributed_optimizer": True}
OVERLAPPED = DISTRIBUTED | {"overlap_grad_reduce": True, "overlap_param_gather": True}
EXPERTS = {"num_moe_experts": 4, "moe_ffn_hidden_size": 16, "add_bias_linear": False}
CASES = {
    "tensor and pipeline": {"sizes": {TENSOR: 2, PIPELINE: 2}, "batches": 1},
    "bf16 and untied": {"sizes": {TENSOR: 2}, "dtype": "bfloat16", "is_tied": False, "batches": 2},
    "overlapped gather": {
        "sizes": {TENSOR: 2},
        "ddp": OVERLAPPED | {"bucket_size": 3000},
        "batches": 2,
    },
    "virtual stages with a gather in flight": {
        "sizes": {PIPELINE: 2, "virtual_pipeline_model_parallel_size": 2},
        "model": {"num_layers": 4},
        "dtype": "bfloat16",
        "ddp": OVERLAPPED,
        "optimizer": {"overlap_param_gather_with_optimizer_step": True},
        "batches": 2,
    },
    "experts in a pipeline": {
        "sizes": {PIPELINE: 2, "expert_model_parallel_size": 2},
        "model": EXPERTS
        | {"moe_router_enable_expert_bias": True, "moe_router_score_function": "sigmoid"},
        "ddp": DISTRIBUTED,
        "batches": 2,
    },
    "sharded experts": {
        "sizes": {"expert_model_parallel_size": 2, "expert_tensor_parallel_size": 2},
        "model": EXPERTS | {"moe_shared_expert_intermediate_size": 16},
        "batches": 4,
    },
    "context groups": {
        "sizes": {TENSOR: 1},
        "groups": {"context_parallel_size": 2},
        "dtype": "bfloat16",
        "ddp": DISTRIBUTED,
        "batches": 2,
    },
}
"""The layouts of four ranks. ``batches`` is the number of data-parallel ranks."""


class Ranks:
    """Runs the functions of megatron_cases.py, and replaces ranks that a failure has ended."""

    def __init__(self, folders: pytest.TempPathFactory) -> None:
        self._folders, self._job = folders, None

    def run(self, name: str, *arguments):
        """Returns the result, on which all ranks must agree."""
        if self._job is None or not self._job.is_usable:
            self.close()
            self._job = Job(CASES_MODULE, self._folders.mktemp("job"))
        first, *others = self._job.run(type(name, (), {}), *arguments)
        assert all(x == first for x in others), (first, others)
        return first

    def close(self) -> None:
        if self._job is not None:
            self._job.close()


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    with contextlib.closing(Ranks(tmp_path_factory)) as ranks:
        yield ranks


def serving():
    patient = {"heartbeat_timeout_s": 120.0, "push_floor_s": 60.0}
    return synchronizer(num_learners=1, quorum=1, sync_interval=3, total_global_steps=6, **patient)


def close_to(loss: float, case: dict):
    """Another parallelism sums in another order."""
    return pytest.approx(loss, rel=3e-3 if case.get("dtype") == "bfloat16" else 1e-5)


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_updates_stay_and_the_export_is_the_unsharded_model(ranks, case, tmp_path):
    with serving() as fleet:
        found = ranks.run("train_in_a_fleet", case, fleet.address)
        assert "not included" not in run_export(fleet.address, tmp_path)
    assert found["batches"] == case["batches"]
    assert found["after"] < found["before"] - 0.3
    # Only the bias of the routers moves at a rate of zero.
    has_bias = "moe_router_enable_expert_bias" in case.get("model", {})
    assert found["later"] == pytest.approx(found["after"], abs=0.01 * has_bias)
    exported = load_file(path := tmp_path / "model.safetensors")
    assert ranks.run("loss_of_export", case, str(path)) == close_to(found["after"], case)
    assert sum(x.any() for name, x in exported.items() if "expert_bias" in name) == 2 * has_bias


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_a_checkpoint_continues_exactly_and_also_without_parallelism(ranks, case, tmp_path):
    own, other = tmp_path / "own", tmp_path / "other"
    expected = ranks.run("continue_from", case, str(own), 3, True)
    shutil.copytree(own, other)
    assert ranks.run("continue_from", case, str(own), 0, True) == expected
    assert ranks.run("continue_from", case, str(other), 0, False) == close_to(expected, case)


def test_the_schedule_follows_the_run_instead_of_the_loop(ranks):
    stretched = [0, 1 / 2, *(x / 6 for x in range(6, 0, -1))]
    assert ranks.run("follow_schedule", True) == pytest.approx(stretched, abs=1e-3)
    kept = [0, 1 / 2, *(1 - x / 100 for x in range(6))]
    assert ranks.run("follow_schedule", False) == pytest.approx(kept)


def test_configurations_that_cannot_be_served_are_refused_by_name(ranks):
    found = ranks.run("refusals")
    assert len(found) == 16
    assert not {name: message for name, message in found.items() if name not in message}


@pytest.mark.parametrize("has_data_parallel", [False, True])
def test_a_plain_island_refuses_tensor_parallelism_before_a_merge(ranks, has_data_parallel):
    with serving() as fleet:
        assert "placement" in ranks.run(
            "train_without_the_integration", fleet.address, has_data_parallel
        )
        assert fleet.engine.clock_message().own_step == 0


def assembled(folder: Path, learner: str) -> dict[str, torch.Tensor]:
    """Puts an island's shards together, as Megatron's sharded state dict describes them."""
    whole = {}
    for path in folder.glob(f"{learner}.*.safetensors"):
        for place, shard in load_file(path).items():
            key, shape, offset = json.loads(place)
            sizes = (1,) * (len(shape) - shard.ndim) + shard.shape
            index = tuple(slice(at, at + size) for at, size in zip(offset, sizes, strict=True))
            part = whole.setdefault(key, shard.new_full(shape, torch.nan))[index]
            assert part.isnan().all() or torch.equal(part, shard.view(sizes)), "equal replicas"
            part.copy_(shard)
    return whole


def test_two_layouts_keep_their_state_through_kills_and_a_stop_and_end_equal(ranks, tmp_path):
    fleet = Launched(tmp_path)
    fleet.assert_runs_the_wheel()
    # learner-0 has two tensor-parallel ranks, and learner-1 two pipeline stages.
    index = "${DILOCO_LEARNER_ID#learner-}"
    script = f"{Path(__file__).with_name('megatron_cases.py')} {EXAMPLES.parent / 'LICENSE'}"
    script += f" --tensor $((2 - {index})) --pipeline $((1 + {index}))"
    command = ["sh", "-c", f"exec python -m torch.distributed.run --nproc-per-node 2 {script}"]
    flags = f"--learners 2 --quorum 2 --global-steps {GLOBAL_STEPS} --pace 0.1 --stop-timeout-s 90"
    flags += " --recipe fast --num-fragments 4 --sync-interval 4"
    with fleet.running(*flags.split(), "--", *command) as run:
        for name in ("learner-0", "learner-1"):
            fleet.wait_for_global_step(fleet.global_step() + 6)  # The quorum needs both islands.
            fleet.kill(name)
        fleet.wait_for_global_step(fleet.global_step() + 6)
        assert fleet.restarts() == {"learner-0": 1, "learner-1": 1}
        run.send_signal(signal.SIGINT)
        run.wait(200)
    assert fleet.global_step() < GLOBAL_STEPS
    with fleet.running("--resume") as run:
        assert run.wait(400) == 0
    assert (fleet.global_step(), fleet.restarts(), fleet.warnings()) == (GLOBAL_STEPS, {}, set())

    records = [read_lines(tmp_path / f"learner-{i}.jsonl") for i in (0, 1)]
    states = [x["state"] for lines in records for x in lines if x["kind"] == "step"]
    for index, lines in enumerate(records):
        first, after_kill, after_stop = (i for i, x in enumerate(lines) if x["kind"] == "begin")
        assert lines[first]["state"] == [0, 0]
        assert lines[after_kill]["state"][0] >= 4
        assert pytest.approx(lines[after_kill]["state"], rel=1e-9) in states
        assert lines[after_stop]["state"] == lines[after_stop - 1]["state"]
        assert lines[-1]["rate"] < 0.01 * max(x["rate"] for x in lines)
        assert {x["num_tokens"] for x in fleet.steps(index)} == {256}
        assert lines[-1]["loss"] < fleet.steps(index)[0]["loss"] - 1.5

    weights = assembled(tmp_path, "learner-0")
    assert bits(weights) == bits(assembled(tmp_path, "learner-1"))
    fleet.call("diloco", "export", fleet.files.root, "--out", "export")
    exported = load_file(path := tmp_path / "export/model.safetensors")
    assert torch.equal(
        *(
            torch.cat([x.flatten() for x in each.values()]).sort().values
            for each in (exported, weights)
        )
    )
    case = {"dtype": "bfloat16"}
    loss = ranks.run("loss_of_export", case, str(path))
    assert [lines[-1]["loss"] for lines in records] == [close_to(loss, case), loss]

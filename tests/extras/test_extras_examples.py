"""The examples run as a user runs them, and learn."""

import json
import os
import re
import signal
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from benchmarks.harness.polling import wait_for
from examples.common import BATCH, CONTEXT, ByteModel
from learner_client.integrations.dcp import load_checkpoint
from tests.extras.running import assert_same, python, pythons

EXAMPLES = Path(__file__).parents[2] / "examples"
TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
LEARNED = 4.0
"""Nats per byte; an untrained model has 5.5."""


def curves(folder: Path) -> EventAccumulator:
    return EventAccumulator(str(folder)).Reload()


def final_model(folder: Path) -> dict[str, torch.Tensor]:
    if not (folder / "final").exists():
        return load_file(folder / "model.safetensors")
    model = ByteModel()
    load_checkpoint(folder / "final", model, torch.optim.AdamW(model.parameters()))
    return model.state_dict()


def logged_loss(folder: Path) -> float:
    """Returns the Trainer's last mean. One batch of its unshuffled text may be much harder."""
    states = (json.loads(x.read_text()) for x in folder.glob("checkpoint-*/trainer_state.json"))
    return max(states, key=lambda x: x["global_step"])["log_history"][-1]["loss"]


def test_the_two_locks_fit_each_other():
    pythons(["-m", "pip", "check"])


@pytest.mark.parametrize(
    ("name", "tokens_of_a_rank"),
    [
        ("huggingface_trainer", BATCH * (CONTEXT + 1)),
        pytest.param("lightning_trainer", BATCH * CONTEXT, marks=pytest.mark.release),
        pytest.param("distributed_checkpoints", 2 * BATCH * CONTEXT, marks=pytest.mark.release),
    ],
)
def test_a_process_and_an_island_end_with_the_same_model(name, tokens_of_a_rank, serve, tmp_path):
    run = serve(num_learners=2, quorum=2, total_global_steps=32)

    def command(who: str) -> list:
        flags = [f"--address={run.address}", f"--learner-id={who}", f"--output={tmp_path / who}"]
        return [EXAMPLES / f"{name}.py", *flags]

    pythons(command("a"), TORCHRUN + command("b"))
    for who, num_ranks in (("a", 1), ("b", 2)):
        row = run.row(who)
        assert row.accepted == 32
        assert row.tokens_processed == row.local_step * num_ranks * tokens_of_a_rank
        assert row.loss > 0
        assert (logged_loss(tmp_path / who) if "huggingface" in name else row.loss) < LEARNED
    assert_same(final_model(tmp_path / "a"), final_model(tmp_path / "b"))


@pytest.mark.release
def test_distributed_checkpoints_resume_with_the_same_or_more_ranks(serve, tmp_path, capfd):
    run = serve()
    flags = [f"--address={run.address}", f"--output={tmp_path}"]
    script = [EXAMPLES / "distributed_checkpoints.py", *flags]

    def newest() -> str:
        return max((path.name for path in tmp_path.glob("step-*")), default="")

    def attempt(command: list) -> None:
        before = newest()
        with python(command, env=os.environ | {"PYTHONUNBUFFERED": "1"}) as process:
            wait_for(lambda: newest() != before or process.poll() is not None, timeout_s=200)
            assert process.poll() is None
        assert not before or f"resuming from {before}" in capfd.readouterr().out

    for launcher in ([], TORCHRUN, TORCHRUN):
        attempt(launcher + script)


@pytest.mark.release
def test_islands_end_with_the_same_bits_after_a_rank_is_killed(serve, tmp_path, monkeypatch):
    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
    run = serve(num_learners=2, quorum=2, total_global_steps=16)  # no end without both
    command = [*TORCHRUN, "--max-restarts=1", EXAMPLES / "island.py", f"--address={run.address}"]
    log = tmp_path / "log"

    def said(pattern: str) -> list[str]:
        return re.findall(pattern, log.read_text())

    with log.open("ab") as file, python([*command, "a", "--fsdp"], stderr=file) as sharded:
        wait_for(lambda: said(r"rank 1 of 2 trains") or sharded.poll() is not None, timeout_s=100)
        (pid,) = said(r"rank 1 of 2 trains, pid (\d+)")
        os.kill(int(pid), signal.SIGKILL)
        with python([*command, "b"], stderr=file) as replicated:
            assert (sharded.wait(200), replicated.wait(200)) == (0, 0)
    digests = said(r"ends at global step 16 with (\w{64})")
    assert digests == digests[:1] * 4 != []


@pytest.mark.release
def test_hand_made_tensor_parallelism_shares_a_run_with_the_whole_model(serve, monkeypatch):
    run = serve(num_learners=2, quorum=2, total_global_steps=40)
    monkeypatch.setenv("DILOCO_ADDRESS", run.address)
    islands = [
        [*TORCHRUN[:-1], f"--nproc-per-node={n}", EXAMPLES / "tensor_parallel.py"] for n in "12"
    ]
    with (
        python(islands[0], env=os.environ | {"DILOCO_LEARNER_ID": "a"}) as whole,
        python(islands[1], env=os.environ | {"DILOCO_LEARNER_ID": "b"}) as halves,
    ):
        assert (whole.wait(200), halves.wait(200)) == (0, 0)
    for row in map(run.row, "ab"):
        assert row.tokens_processed == 64 * row.local_step
        assert 0 < row.loss < LEARNED


@pytest.mark.release
@pytest.mark.parametrize("name", ["stateful_loader", "streaming_text"])
def test_an_example_needs_no_arguments(name, capfd):
    pythons([EXAMPLES / f"{name}.py"])
    (loss,) = re.findall(r"global step 40, training loss ([\d.]+)", capfd.readouterr().out)
    assert 0 < float(loss) < LEARNED


def test_both_trackers_get_the_curves(tmp_path):
    pythons([EXAMPLES / "tracking.py", "--output", tmp_path])
    board = curves(tmp_path / "tensorboard/learner-0")
    losses = board.Scalars("train/loss")
    assert losses[-1].value < LEARNED < losses[0].value
    num_rounds = board.Scalars("diloco/global_step")[-1].value
    measured_h = board.Scalars("diloco/measured_h")[-1]
    assert measured_h.value == pytest.approx(measured_h.step * 4 / num_rounds)
    assert 0.5 < board.Scalars("diloco/participation")[-1].value <= 1
    (offline,) = tmp_path.glob("wandb/offline-run-*/*.wandb")
    records = offline.read_bytes()
    assert b"diloco/measured_h" in records
    # The ends of the file's blocks cut some records in two.
    assert sum(repr(x.value).encode() in records for x in losses) > 0.9 * len(losses)


def test_the_built_in_trainer_logs_the_journal_values_to_trackers(tmp_path):
    (tmp_path / "text.txt").write_text("all work and no play " * 5000)
    flags = "--learners 1 --global-steps 6 --batch-size 2 --sequence-length 16 --device cpu"
    where = ["--run-dir", tmp_path / "run", "--data", tmp_path / "text.txt"]
    trackers = ["--tracker=tensorboard", "--tracker=wandb"]
    pythons(["-m", "diloco_fleet.cli", "run", *flags.split(), *where, *trackers])
    (journal,) = tmp_path.rglob("metrics/learner-0.jsonl")
    events = map(json.loads, journal.read_text().splitlines())
    steps = [(x["local_step"], x["loss"]) for x in events if x["kind"] == "step"]
    board = curves(journal.parents[1] / "tensorboard/learner-0")
    assert [(x.step, x.value) for x in board.Scalars("train/loss")] == steps
    assert list(journal.parents[1].glob("wandb/offline-run-*/*.wandb"))

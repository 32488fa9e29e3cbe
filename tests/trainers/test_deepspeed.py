"""DeepSpeed from PyPI trains as islands, in a loop of its own and in an unchanged trainer."""

import contextlib
import json
import signal
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import EXIT_TERMINATED
from diloco_fleet.local.plan import free_ports
from examples.common import BATCH, CONTEXT, SAMPLES, ByteModel, synchronizer
from tests.support.fleet.view import read_lines
from tests.trainers.launched import Launched

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

CASES, RECORDING, TRAINER = (
    Path(__file__).with_name(f"deepspeed_{x}.py") for x in ("cases", "recording", "trainer")
)
TORCHRUN = "python -m torch.distributed.run --standalone --nproc-per-node"
SMALL = "--recipe fast --num-fragments 4 --sync-interval 4 --stop-timeout-s 90"
GLOBAL_STEPS = 40

MAKING = """
import tokenizers, torch, transformers
from pydoc_data.topics import topics
config = transformers.LlamaConfig(
    vocab_size=128, hidden_size=16, intermediate_size=30, num_hidden_layers=2,
    num_attention_heads=2, tie_word_embeddings=True,
)
model = transformers.LlamaForCausalLM(config)
model.save_pretrained("base")
rows = torch.tensor(list(" ".join(topics.values()).encode("ascii", "ignore")[:256])).view(16, 16)
print(model(rows, labels=rows).loss.item())
letters = tokenizers.Tokenizer(tokenizers.models.WordLevel({chr(x): x for x in range(128)}, "?"))
tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=letters, eos_token="~")
tokenizer.save_pretrained("base")
"""
"""Saves a small model, and prints its loss on the script's held-out rows."""


@pytest.fixture
def fleet(tmp_path) -> Launched:
    (tmp_path / "record").mkdir()
    variables = {"DS_ACCELERATOR": "cpu", "HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path / "cache")}
    return Launched(tmp_path, PYTHONWARNINGS="ignore::FutureWarning", **variables)


def test_every_configuration_takes_exact_updates_and_the_state_of_another(fleet, tmp_path):
    settings = {"total_global_steps": 0, "sync_interval": 4}
    with contextlib.ExitStack() as stack:
        runs = (synchronizer(tmp_path / x, **settings) for x in ("fp32", "bf16"))
        output = fleet.call(*TORCHRUN.split(), 3, CASES, *map(stack.enter_context, runs))
    assert output.count("passed: all") == 3


def test_zero_2_zero_3_and_a_single_process_keep_their_state_and_end_equal(fleet, tmp_path):
    fleet.assert_runs_the_wheel()
    script = f"""case $DILOCO_LEARNER_ID in
        learner-0) exec {TORCHRUN} 2 {RECORDING} --stage 2;;
        learner-1) exec deepspeed --num_gpus 2 --master_port $MASTER_PORT {RECORDING} --stage 3;;
        learner-2) exec python {RECORDING} single;;
    esac"""
    flags = f"--learners 3 --quorum 3 --global-steps {GLOBAL_STEPS} --pace 0.2 {SMALL}"
    with fleet.running(*flags.split(), "--", "sh", "-c", script) as run:
        fleet.wait_for_global_step(8)
        for name in ("learner-0", "learner-1"):
            fleet.kill(name)
        fleet.wait_for_global_step(fleet.global_step() + 6)  # The quorum needs all learners.
        assert fleet.restarts() == {"learner-0": 1, "learner-1": 1}
        run.send_signal(signal.SIGINT)
        run.wait(200)
    assert fleet.global_step() < GLOBAL_STEPS
    with fleet.running("--resume") as run:
        assert run.wait(400) == 0
    assert (fleet.global_step(), fleet.restarts(), fleet.warnings()) == (GLOBAL_STEPS, {}, set())

    fleet.call("diloco", "export", fleet.files.root, "--out", "export")
    exported, model = load_file(tmp_path / "export/model.safetensors"), ByteModel()
    model.load_state_dict(exported)
    loss = model(SAMPLES[:256]).item()
    assert loss < 3.0, "an untrained model has 5.5"
    for name in ("learner-0.0", "learner-0.1", "learner-1.0", "learner-1.1", "learner-2.0"):
        weights = load_file(tmp_path / f"record/{name}.safetensors")
        torch.testing.assert_close(weights, exported, rtol=0, atol=0)
        lines = read_lines(tmp_path / f"record/{name}.jsonl")
        joins, ends = ([x for x in lines if x["kind"] == kind] for kind in ("joined", "ended"))
        assert joins[0]["steps"] == []
        assert joins[-1] | {"kind": "ended"} == ends[0], "the state of the stop"
        if not name.startswith("learner-2"):
            assert min(joins[1]["steps"]) >= 6, "the state after the kill"
            assert joins[1]["largest"] > 0
        assert lines[-1]["loss"] == pytest.approx(loss, abs=1e-6)
    for index in (0, 1):
        assert {x["num_tokens"] for x in fleet.steps(index)} == {2 * 2 * BATCH * CONTEXT}


@pytest.mark.parametrize(
    ("library", "launcher", "file"),
    [
        ("huggingface", "deepspeed --num_gpus", "model.safetensors"),
        ("trl", TORCHRUN, "adapter_model.safetensors"),
    ],
    ids=["huggingface", "trl"],
)
def test_an_unchanged_script_saves_the_fleets_model(fleet, tmp_path, library, launcher, file):
    assert "learner_client" not in TRAINER.read_text()
    untrained = float(fleet.call("python", "-c", MAKING))
    flags = f"--learners 2 --quorum 2 --global-steps 16 --integration {library} {SMALL}"
    command = *launcher.split(), 2, TRAINER, library, "--stage", 3
    with fleet.running(*flags.split(), "--", *command) as run:
        assert run.wait(800) == 0
    assert (fleet.global_step(), fleet.restarts(), fleet.warnings()) == (16, {}, set())
    fleet.call("diloco", "export", fleet.files.root, "--out", "export")
    exported, losses = load_file(tmp_path / "export" / file), set()
    for index in (0, 1):
        folder = tmp_path / f"output/learner-{index}"
        torch.testing.assert_close(load_file(folder / file), exported, rtol=0, atol=0)
        log = json.loads((folder / "log.json").read_text())
        steps = [x for x in log if "loss" in x]
        assert log[-1]["eval_loss"] < untrained - 0.01
        rates = [x["learning_rate"] for x in steps]
        assert rates[-1] < 0.3 * max(rates), "the schedule ends with the run"
        assert {x["num_tokens"] for x in fleet.steps(index)} == {2 * 2 * 4 * 16}
        losses.add(log[-1]["eval_loss"])
    assert len(losses) == 1


def test_ranks_behind_the_deepspeed_launcher_save_when_a_container_stops(fleet, tmp_path):
    command = f"deepspeed --num_gpus 2 --master_port {free_ports(0)[0]} {RECORDING} --stage 1"
    command += " --bf16"
    journal = tmp_path / "run/metrics/a.jsonl"
    with synchronizer(tmp_path / "store", total_global_steps=0) as address:
        flags = f"--address {address} --learner-id a --run-dir run --recover checkpoint"
        with fleet.started("diloco-learner", "train", *flags.split(), "--command", command) as job:
            wait_for(lambda: len(read_lines(journal)) > 10 or job.poll() is not None, "steps")
            job.send_signal(signal.SIGTERM)
            assert job.wait(100) == EXIT_TERMINATED
    ends = [read_lines(tmp_path / f"record/a.{rank}.jsonl")[1] for rank in (0, 1)]
    assert ends[0]["steps"] == ends[1]["steps"] == [read_lines(journal)[-1]["local_step"]]
    assert list((tmp_path / "run/checkpoints").rglob("*.safetensors"))

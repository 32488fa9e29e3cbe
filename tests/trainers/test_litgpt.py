"""With the manual's patch, litgpt pre-trains a tiny model on leased blocks, through a kill."""

import importlib.util
import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.support.fleet.view import read_lines
from tests.trainers.launched import EXAMPLES, Launched

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

BLOCK = 16
BATCH = 16
NUM_STEPS = 700
TOTAL_TOKENS = NUM_STEPS * BATCH * BLOCK
CONFIG = {"block_size": BLOCK, "padded_vocab_size": 64, "n_layer": 2, "n_head": 2, "n_embd": 32}
PRETRAIN = [
    *("pretrain", "tiny", "--model_config", json.dumps(CONFIG), "--precision=32-true"),
    *("--data=LitData", "--data.data_path=data", "--data.num_workers=1", "--logger_name=csv"),
    *(f"--train.max_tokens={TOTAL_TOKENS}", f"--train.global_batch_size={BATCH}"),
    *("--train.micro_batch_size=8", "--train.lr_warmup_steps=20", "--train.save_interval=20"),
    *("--eval.max_iters=2", "--devices=1"),
]

WRITING = f"""
import torch
from litdata.streaming import Cache, TokensLoader

numbers = torch.arange(20_000)[:, None]
names = numbers // torch.tensor([4096, 64, 1]) % 64
blocks = torch.cat([names, (numbers + torch.arange(1, {BLOCK - 1})) % 64], dim=1).int()
cache = Cache("data", chunk_bytes=400_000, item_loader=TokensLoader())
for index, part in enumerate(blocks.split(1000)):
    cache[index] = part.flatten()
cache.done()
cache.merge()
"""
"""Writes several chunks of blocks. Three tokens number each block, and the others count upwards."""

RECORDING = """
import json, os
from litgpt import GPT
from litgpt.__main__ import main

forward = GPT.forward

def record(model, tokens):
    if model.training and not tokens.is_meta:
        with open(os.environ["DILOCO_LEARNER_ID"] + ".jsonl", "a") as file:
            print(json.dumps({"blocks": tokens[:, :3].tolist()}), file=file)
    return forward(model, tokens)

GPT.forward = record
main()
"""
"""Runs litgpt's command, and writes down the blocks that it trains on."""


@pytest.fixture
def fleet(tmp_path):
    # litdata would ask PyPI for a newer release, and compiling would take most of the time.
    fleet = Launched(tmp_path, LITDATA_DISABLE_VERSION_CHECK="1", TORCH_COMPILE_DISABLE="1")
    fleet.assert_runs_the_wheel()
    (tmp_path / "data").mkdir()
    fleet.call("python", "-c", WRITING)
    return fleet


def test_unchanged_litgpt_is_sent_to_the_manual_and_fails_the_run(fleet, tmp_path):
    with fleet.running("--learners=1", "--integration=lightning", "--", "litgpt", *PRETRAIN) as run:
        assert run.wait(600) != 0
        assert "a Fabric loop needs a Learner" in run.output()
    assert not fleet.restarts()
    assert any("#fabric-and-litgpt" in x.read_text() for x in tmp_path.rglob("*.log"))


def test_patched_learners_share_the_blocks_and_save_the_exported_model(fleet, tmp_path):
    shutil.copytree(Path(importlib.util.find_spec("litgpt").origin).parent, tmp_path / "litgpt")
    fleet.call("git", "apply", EXAMPLES / "litgpt.patch")
    flags = f"--learners 2 --data-mode leases --total-tokens {TOTAL_TOKENS} --pace 0.1"
    with fleet.running(*flags.split(), "--", "python", "-c", RECORDING, *PRETRAIN) as run:
        fleet.wait_for_global_step(24)
        fleet.wait_until(lambda: len(fleet.steps(1)) >= 30, "steps of learner-1")
        fleet.kill("learner-1")
        assert run.wait(600) == 0
    assert (fleet.restarts(), fleet.warnings()) == ({"learner-1": 1}, set())

    lines = [x for index in (0, 1) for x in read_lines(tmp_path / f"learner-{index}.jsonl")]
    blocks = [tuple(x) for line in lines for x in line["blocks"]]
    assert NUM_STEPS * BATCH <= len(blocks) < 1.15 * NUM_STEPS * BATCH
    assert len(blocks) - len(set(blocks)) <= 48 * BATCH, "only unmerged blocks are leased again"

    fleet.call("diloco", "export", fleet.files.root, "--out", "export")
    exported = load_file(tmp_path / "export/model.safetensors")
    for index in (0, 1):
        assert fleet.steps(index)[-1]["loss"] < fleet.steps(0)[0]["loss"] / 2
        path = tmp_path / f"out/pretrain/learner-{index}/final/lit_model.pth"
        saved = torch.load(path, weights_only=True)
        torch.testing.assert_close(saved["model"], exported, rtol=0, atol=0)
        assert saved["optimizer"]["param_groups"][0]["lr"] == pytest.approx(4e-5, rel=0.1)
    assert saved["optimizer"]["state"][0]["step"] > saved["step_count"], "Adam's state came back"

"""An unchanged TRL script fine-tunes distilgpt2 with LoRA, through the launcher's option."""

import json

import pytest

from tests.support.fleet.view import read_lines
from tests.trainers.launched import EXAMPLES, Launched

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

SCRIPT = EXAMPLES / "trl_lora.py"
GLOBAL_STEPS = 32

RECORDING = """
import json, os, runpy, sys
from trl import SFTTrainer

step = SFTTrainer.training_step

def record(trainer, model, inputs, *more):
    with open(os.environ["DILOCO_LEARNER_ID"] + ".jsonl", "a") as file:
        for ids, mask in zip(inputs["input_ids"], inputs["attention_mask"]):
            print(json.dumps({"ids": ids[mask.bool()].tolist()}), file=file)
    return step(trainer, model, inputs, *more)

SFTTrainer.training_step = record
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""
"""Runs the script, and writes down the samples that it trains on."""

EVALUATING = """
import runpy, sys
from peft import PeftModel
from transformers import AutoModelForCausalLM
from trl import SFTTrainer

def evaluate_export(trainer):
    base = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
    model = PeftModel.from_pretrained(base, "adapter")
    data = {"train_dataset": trainer.train_dataset, "eval_dataset": trainer.eval_dataset}
    print("loss", SFTTrainer(model, trainer.args, **data).evaluate()["eval_loss"])
    sys.exit()

SFTTrainer.train = evaluate_export
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""
"""Evaluates the exported adapter on the script's held-out data, without a fleet."""


def test_learners_train_on_disjoint_data_and_the_exported_adapter_gives_their_loss(tmp_path):
    fleet = Launched(tmp_path)
    fleet.assert_runs_the_wheel()
    assert "learner_client" not in SCRIPT.read_text()
    flags = f"--learners 2 --quorum 2 --global-steps {GLOBAL_STEPS} --integration trl"
    flags += " --automatic declared"
    flags += " --recipe finetune --num-fragments 4 --sync-interval 4"
    with fleet.running(*flags.split(), "--", "python", "-c", RECORDING, SCRIPT) as run:
        fleet.wait_for_global_step(8)
        fleet.kill("learner-1")
        assert run.wait(600) == 0
    assert fleet.global_step() == GLOBAL_STEPS
    assert (fleet.restarts(), fleet.warnings()) == ({"learner-1": 1}, {"TRAINER_LENGTH"})

    first, second = (
        [tuple(x["ids"]) for x in read_lines(tmp_path / f"learner-{i}.jsonl")] for i in (0, 1)
    )
    assert min(len(first), len(second)) >= 2 * GLOBAL_STEPS
    num_repeated = len(first + second) - len({*first, *second})
    assert num_repeated <= 2 * 4 * 2, "only the unmerged steps before the kill are repeated"

    losses = []
    for index in (0, 1):
        state = json.loads((tmp_path / f"output/learner-{index}/trainer_state.json").read_text())
        losses.append([x["eval_loss"] for x in state["log_history"] if "eval_loss" in x])
    (before, after), (_, after_restart) = losses
    assert after == after_restart < before - 0.1

    fleet.call("diloco", "export", fleet.files.root, "--out", "adapter")
    exported = float(fleet.call("python", "-c", EVALUATING, SCRIPT).split()[-1])
    assert exported == pytest.approx(after, abs=1e-5)

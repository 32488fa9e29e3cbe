"""The distilgpt2 example with a tiny GPT-2: launched, broken and exported with our tools."""

import json
import re
import sys
from pathlib import Path

import pytest
import transformers
from tokenizers.pre_tokenizers import ByteLevel

from benchmarks.harness.polling import wait_for
from diloco_fleet.run_files import RunFiles
from tests.extras.running import assert_same, python, pythons
from tests.support.fleet.view import FleetView

SCRIPT = Path(__file__).parents[2] / "examples/distilgpt2/train.py"
DILOCO = ["-m", "diloco_fleet.cli"]
GLOBAL_STEPS = 80
PEAK = 1e-2


class FineTuningFleet(FleetView):
    def ended(self) -> str:
        return ""


def save_tiny_gpt2(folder: Path) -> None:
    """The classes of distilgpt2 and its tied embedding, with bytes as tokens."""
    vocabulary = {token: index for index, token in enumerate(sorted(ByteLevel.alphabet()))}
    vocabulary["<|endoftext|>"] = 256
    transformers.GPT2Tokenizer(vocab=vocabulary, merges=[]).save_pretrained(folder)
    config = transformers.GPT2Config(
        vocab_size=257, n_positions=64, n_embd=32, n_layer=2, n_head=2,
        bos_token_id=256, eos_token_id=256,
    )  # fmt: skip
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)


def history(folder: Path, key: str) -> list[float]:
    entries = json.loads((folder / "trainer_state.json").read_text())["log_history"]
    return [entry[key] for entry in entries if key in entry]


@pytest.mark.release
def test_fleet_survives_a_kill_and_exports_the_weights_of_its_learners(tmp_path):
    # The output lies in the run directory, by whose name the view knows the processes.
    tiny, output = tmp_path / "tiny", tmp_path / "run/output"
    save_tiny_gpt2(tiny)
    fleet = FineTuningFleet(RunFiles(tmp_path / "run"), standby=False)
    # With a quorum of both, the run cannot end before the killed learner is back.
    flags = f"--learners 2 --quorum 2 --global-steps {GLOBAL_STEPS} --pace 0.05"
    command = [*DILOCO, "run", "--run-dir", fleet.files.root, *flags.split()]
    command += ["--recipe=finetune", "--num-fragments=6", "--sync-interval=6"]
    command += ["--", sys.executable, SCRIPT]
    command += [f"--model={tiny}", f"--output={output}", f"--learning-rate={PEAK}"]
    with python(command) as launcher:
        wait_for(lambda: fleet.global_step() >= 16 or launcher.poll() is not None, timeout_s=200)
        fleet.kill("learner-1")
        assert launcher.wait(250) == 0
    assert {x.name: x.restarts for x in fleet.state().processes if x.restarts} == {"learner-1": 1}
    assert not fleet.pids()
    for log in fleet.files.logs.glob("*.log"):
        found = re.findall(r"(?m)^[\d:.]+ [WE] .*|.*Warning: .*", log.read_text())
        if log.stem == "learner-1":  # Python removes tqdm's lock after the kill, and says so.
            found = [line for line in found if "1 leaked semaphore" not in line]
        assert not found, log

    rates, later_rates = (history(output / f"learner-{i}", "learning_rate") for i in (0, 1))
    assert max(rates) > 0.9 * PEAK > max(later_rates), "the restart has no second warm-up"
    assert max(rates[-1], later_rates[-1]) < 0.1 * PEAK
    before, after = history(output / "learner-0", "eval_loss")
    assert after < before - 1

    pythons([*DILOCO, "export", fleet.files.root, "--out", output / "model"])
    load = transformers.AutoModelForCausalLM.from_pretrained
    exported, report = load(output / "model", output_loading_info=True)
    assert not any(report.values()), report
    for index in (0, 1):
        assert_same(exported.state_dict(), load(output / f"learner-{index}").state_dict())

"""An unchanged sentence-transformers script trains a tiny BERT through a kill."""

from pathlib import Path
from statistics import mean

import pytest
import torch
import transformers
from safetensors.torch import load_file
from sentence_transformers import SentenceTransformer

from tests.support.fleet.view import read_lines
from tests.trainers.launched import Launched

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

SCRIPT = Path(__file__).with_name("sentence_pairs.py")
BATCH = 16
PAIR_TOKENS = 14


@pytest.fixture(autouse=True)
def base_model(tmp_path):
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"0123456789abcdefghij"]
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    config = transformers.BertConfig(vocab_size=len(words), num_hidden_layers=1, **sizes)
    transformers.BertModel(config).save_pretrained(tmp_path / "base")
    vocabulary = {word: index for index, word in enumerate(words)}
    transformers.BertTokenizer(vocab=vocabulary).save_pretrained(tmp_path / "base")


def train_through_a_kill(fleet: Launched, flags: str, *arguments: object) -> str:
    """Checks the losses and the saved model, and returns the launcher's output."""
    fleet.assert_runs_the_wheel()
    assert "learner_client" not in SCRIPT.read_text()
    flags += " --learners 2 --integration huggingface --automatic declared --pace 0.1"
    with fleet.running(*flags.split(), "--", "python", SCRIPT, *arguments) as run:
        fleet.wait_for_global_step(24)
        fleet.wait_until(lambda: len(fleet.steps(1)) >= 24, "steps of learner-1")
        fleet.kill("learner-1")
        assert run.wait(600) == 0
        output = run.output()
    assert fleet.restarts() == {"learner-1": 1}
    for index in (0, 1):
        losses = [x["loss"] for x in fleet.steps(index)]
        assert len(set(losses)) > 0.9 * len(losses), "each step has a loss of its own"
        assert mean(losses[-10:]) < fleet.steps(0)[0]["loss"] / 4

    folder = fleet.files.root.parent
    fleet.call("diloco", "export", fleet.files.root, "--out", "export")
    saved = SentenceTransformer(str(folder / "final"), device="cpu").state_dict()
    torch.testing.assert_close(
        load_file(folder / "export/model.safetensors"), saved, rtol=0, atol=0
    )
    return output


def read_samples(folder: Path, index: int) -> list[int]:
    return [x for line in read_lines(folder / f"learner-{index}.jsonl") for x in line["samples"]]


def test_leased_pairs_fill_a_budget_of_tokens(tmp_path):
    fleet = Launched(tmp_path, HF_HUB_OFFLINE="1")
    num_pairs = 600 * BATCH
    train_through_a_kill(
        fleet, f"--data-mode leases --total-tokens {num_pairs * PAIR_TOKENS}", 10**6
    )
    assert fleet.warnings() == set()
    samples = read_samples(tmp_path, 0) + read_samples(tmp_path, 1)
    assert num_pairs <= len(samples) < 1.15 * num_pairs
    assert len(samples) - len(set(samples)) <= 48 * BATCH, "only unmerged samples are leased again"


def test_the_fleet_takes_the_scripts_steps_over_several_data_sets(tmp_path):
    fleet = Launched(tmp_path, HF_HUB_OFFLINE="1")
    train_through_a_kill(fleet, "", 250, "several")
    assert fleet.warnings() == set()
    samples = read_samples(tmp_path, 0) + read_samples(tmp_path, 1)
    assert len(set(samples)) == 250 * BATCH
    assert len(samples) <= (250 + 24) * BATCH, "only unmerged samples are leased again"
    assert not list(tmp_path.rglob("NOT_FINAL*"))


def test_with_shards_several_data_sets_are_split_and_the_final_folder_is_named(tmp_path):
    fleet = Launched(tmp_path, HF_HUB_OFFLINE="1")
    output = train_through_a_kill(fleet, "--data-mode shards", 250, "several")
    assert fleet.warnings() == set()
    named = output.partition("final model (global step ")[2].partition("): ")[2].splitlines()[0]
    assert {"final", "output/learner-1"} <= set(named.split(", "))
    # The learner that ends first has the final model too, unless it had to leave early.
    is_marked = any((tmp_path / "output/learner-0").glob("NOT_FINAL*"))
    assert is_marked == ("output/learner-0" not in named)
    first = read_samples(tmp_path, 0)
    second = read_samples(tmp_path, 1)
    assert len(set(first)) == len(set(second)) == 250 * BATCH
    assert not set(first) & set(second)
    assert len(second) <= 254 * BATCH, "only the steps around the kill are repeated"
    schedule = [3e-3 - 1.5e-3 * step / 250 for step in range(250)]
    for index in (0, 1):
        rates = [x["learning_rate"] for x in fleet.steps(index)]
        assert rates[-200:] == pytest.approx(schedule[-200:]), "it follows the trainer's own steps"

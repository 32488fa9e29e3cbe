"""torchtitan from PyPI, with its own configs, trains as islands."""

import itertools
import json
import random
import runpy
import signal
import sys
from pathlib import Path
from unittest import mock

import pytest
import tokenizers
import torch
from safetensors.torch import load_file
from torch.distributed import checkpoint as dcp

from learner_client.integrations.callback import LearnerCallback
from tests.gpu.trainer_check import train_and_extend
from tests.support.fleet.view import read_lines
from tests.trainers.launched import EXAMPLES, Launched

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore:torch.distributed is disabled"),
]

ON_CPU = Path(__file__).with_name("titan_on_cpu.py")
TORCHRUN = "python -m torch.distributed.run --nproc-per-node"
MODULE = "learner_client.integrations.torchtitan"
LLAMA = ["--module", "small_configs", "--config", "tiny_llama"]
NUM_DOCUMENTS = 1000
FIRST_NAME, FIRST_WORD = 2, 2 + NUM_DOCUMENTS
PEAK_RATE = 8e-4
GLOBAL_STEPS = 48


@pytest.fixture
def fleet(tmp_path) -> Launched:
    """Each document has a token of its own, and then counts up through 20 common words."""
    words = ["<s>", "</s>", *(f"d{i}" for i in range(NUM_DOCUMENTS)), *(f"w{i}" for i in range(20))]
    tokenizer = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({word: i for i, word in enumerate(words)}, "</s>")
    )
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    for name in ("tokenizer", "corpus", "record"):
        (tmp_path / name).mkdir()
    tokenizer.save(str(tmp_path / "tokenizer/tokenizer.json"))
    ends = {"bos_token": "<s>", "eos_token": "</s>"}
    (tmp_path / "tokenizer/tokenizer_config.json").write_text(json.dumps(ends))
    with (tmp_path / "corpus/train.jsonl").open("w") as file:
        for i, start in enumerate(random.Random(0).choices(range(20), k=NUM_DOCUMENTS)):
            text = " ".join(f"w{(start + j) % 20}" for j in range(62))
            print(json.dumps({"text": f"d{i} {text}"}), file=file)
    variables = {"HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path / "cache"), "RECORD": "record"}
    return Launched(tmp_path, **variables)


def documents_in(lines) -> list[int]:
    return [x for line in lines for x in line["tokens"] if FIRST_NAME <= x < FIRST_WORD]


def saved_steps(folder: Path) -> list[int]:
    return sorted(int(x.parent.name[5:]) for x in folder.glob("checkpoint/step-*/.metadata"))


def assert_last_checkpoint_is(exported: dict[str, torch.Tensor], folder: Path) -> None:
    last = folder / f"checkpoint/step-{saved_steps(folder)[-1]}"
    names = dcp.FileSystemReader(last).read_metadata().state_dict_metadata
    others = ("optimizer.", "dataloader.", "lr_scheduler.", "train_state.")
    assert exported.keys() == {name for name in names if not name.startswith(others)}
    saved = {name: torch.empty_like(x) for name, x in exported.items()}
    dcp.load(saved, checkpoint_id=last)
    torch.testing.assert_close(saved, exported, rtol=0, atol=0)


def test_two_islands_train_through_a_kill_and_a_resume_and_export_every_tensor(fleet, tmp_path):
    fleet.assert_runs_the_wheel()
    # learner-0 shards with FSDP2, and learner-1 with tensor parallelism.
    degree = "--parallelism.tensor_parallel_degree $((${DILOCO_LEARNER_ID#learner-} + 1))"
    titan = f"{MODULE} {' '.join(LLAMA)} --checkpoint.enable {degree}"
    command = ["sh", "-c", f"exec {TORCHRUN} 2 {ON_CPU} {titan}"]
    flags = f"--learners 2 --quorum 2 --global-steps {GLOBAL_STEPS} --pace 0.1 --stop-timeout-s 90"
    outputs = [tmp_path / f"outputs/learner-{i}" for i in (0, 1)]

    with fleet.running(
        *flags.split(), "--recipe=fast", "--num-fragments=4", "--sync-interval=4", "--", *command
    ) as run:
        fleet.wait_for_global_step(14)
        assert saved_steps(outputs[1])
        fleet.kill("learner-1")
        fleet.wait_for_global_step(fleet.global_step() + 6)  # The quorum needs both islands.
        assert fleet.restarts() == {"learner-1": 1}
        run.send_signal(signal.SIGINT)
        run.wait(200)
    assert fleet.global_step() < GLOBAL_STEPS
    for index, folder in enumerate(outputs):
        assert saved_steps(folder)[-1] == fleet.steps(index)[-1]["local_step"], "saved at the stop"
    with fleet.running("--resume") as run:
        assert run.wait(400) == 0
    assert (fleet.global_step(), fleet.restarts(), fleet.warnings()) == (GLOBAL_STEPS, {}, set())

    records = [
        read_lines(tmp_path / f"record/learner-{i}.{r}.jsonl") for i in (0, 1) for r in (0, 1)
    ]
    readers = [documents_in(lines) for lines in records[:3]]
    assert set(documents_in(records[3])) <= set(readers[2]) | {readers[2][-1] + 2}
    for one, other in itertools.combinations(readers, 2):
        assert not set(one) & set(other)
    # Only the steps that the kill cut short may be repeated, and none is left out.
    assert len(readers[2]) - len(set(readers[2])) <= 2
    assert sorted(set(readers[2])) == list(range(readers[2][0], readers[2][-1] + 1, 2))
    for lines in records:
        rates = [line["rate"] for line in lines]
        peak = rates.index(max(rates))
        assert rates[peak] == PEAK_RATE
        assert rates[-1] < 0.2 * PEAK_RATE
        assert all(b <= a + 0.1 * PEAK_RATE for a, b in itertools.pairwise(rates[peak:]))
    for index, num_readers in enumerate((2, 1)):
        steps = fleet.steps(index)
        assert {x["num_tokens"] for x in steps} == {num_readers * 2 * 32}
        assert steps[-1]["loss"] < steps[0]["loss"] - 3

    fleet.call("diloco", "export", fleet.files.root, "--out", "export")
    exported = load_file(tmp_path / "export/model.safetensors")
    for folder in outputs:
        assert_last_checkpoint_is(exported, folder)
    fleet.call("python", ON_CPU, EXAMPLES / "torchtitan_to_hf.py", "export", "hf", *LLAMA)
    converted = load_file(tmp_path / "hf/model.safetensors")
    assert len(converted) == len(exported) == 3 + 2 * 9


def test_experts_join_through_the_launcher_and_a_complete_run_is_extended(fleet, tmp_path):
    # learner-0 is one process, and learner-1 spreads the experts over two.
    ranks = "$((${DILOCO_LEARNER_ID#learner-} + 1))"
    titan = "torchtitan.train --module small_configs --config tiny_experts --checkpoint.enable"
    titan += f" --checkpoint.last_save_model_only --parallelism.expert_parallel_degree {ranks}"
    command = ["sh", "-c", f"exec {TORCHRUN} {ranks} {ON_CPU} {titan}"]
    flags = "--learners 2 --quorum 2 --integration torchtitan"
    flags += " --recipe fast --num-fragments 4 --sync-interval 4"
    with fleet.running(*flags.split(), "--global-steps=8", "--", *command) as run:
        assert run.wait(400) == 0
    with fleet.running("--resume", "--global-steps=16") as run:
        assert run.wait(400) == 0
    assert (fleet.global_step(), fleet.restarts()) == (16, {})
    assert fleet.warnings() == {"TRAINER_LENGTH"}, "the config has 10 steps, and the run had 8"

    fleet.call("diloco", "export", fleet.files.root, "--out", "export")
    exported = load_file(tmp_path / "export/model.safetensors")
    biases = [x for name, x in exported.items() if name.endswith("expert_bias_E")]
    assert biases
    assert all(x.any() for x in biases)
    for index in (0, 1):
        assert_last_checkpoint_is(exported, tmp_path / f"outputs/learner-{index}")
        documents = documents_in(read_lines(tmp_path / f"record/learner-{index}.0.jsonl"))
        assert len(set(documents)) == len(documents) >= 16


def train_on_device(flags: str) -> dict:
    sys.argv[1:] = [MODULE, "--module", "small_configs", "--checkpoint.enable", *flags.split()]
    sys.argv += ["--training.mixed_precision_param", "bfloat16"]
    spy = {"autospec": True, "side_effect": LearnerCallback.end_step}
    with mock.patch.object(LearnerCallback, "end_step", **spy) as end_step:
        runpy.run_path(str(ON_CPU), run_name="__main__")
    assert torch.cuda.max_memory_allocated()
    return {"losses": [float(call.args[2]) for call in end_step.call_args_list]}


@pytest.mark.usefixtures("fleet")
@pytest.mark.parametrize(
    "flags",
    [
        "--config tiny_experts --parallelism.expert_parallel_degree 2",
        "--config tiny_llama --checkpoint.async_mode async",
    ],
    ids=["experts", "fsdp2"],
)
def test_an_island_on_the_stand_in_resumes_and_saves_the_export(on_standin, flags, tmp_path):
    _, exported = train_and_extend(on_standin, train_on_device, flags, ranks=2)
    assert_last_checkpoint_is(exported, tmp_path / "outputs/a")

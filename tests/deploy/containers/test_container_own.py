"""`docker compose up` runs the README's train.py, an island or a Trainer, from a user's image."""

import json
import os
import shlex
from pathlib import Path

import pytest
import safetensors.numpy
import safetensors.torch

from decoupled_diloco.v1.synchronizer_pb2 import LoaderRecord
from learner_client.data.record import EncodedPosition, Record
from learner_client.sync.loader_notes import notes_from
from synchronizer_server.store.positions import Positions
from tests.deploy.containers.compose_fleet import (
    ROOT,
    ComposeFleet,
    health,
    inspect,
    require_containers,
    run,
    wait_for,
)
from tests.support.deploy.readme_image import (
    COMMAND,
    SHAPES,
    build_extra_image,
    build_readme_image,
    build_trainer_image,
)
from tests.support.deploy.restarts import assert_kept_optimizer_state
from tests.support.fleet.island_script import ISLAND, ISLAND_SHAPES
from tests.support.fleet.view import read_lines

require_containers()

STEPS = 45
"""About 70 s, because the three fragments are merged once in 24 paced inner steps."""
TORCHRUN = f"torchrun --nproc-per-node=2 --no-python python -c {shlex.quote(ISLAND)}"
SCRAPE = "import urllib.request as r; print(r.urlopen('http://127.0.0.1:8080/metrics').read())"


def wait_for_a_good_end(fleet: ComposeFleet) -> None:
    ending = [*fleet.containers("learner"), fleet.container("evaluator")]
    wait_for(lambda: all(health(x) == "exited" for x in ending), "the run has ended")
    assert {(x["State"]["ExitCode"], x["RestartCount"]) for x in map(inspect, ending)} == {(0, 0)}


def assert_stored_positions(fleet: ComposeFleet, folder: Path, *, is_same_data: bool) -> None:
    """Both stores have the place of every rank. Data that continued has one batch for each step."""
    for service in ("synchronizer", "standby"):
        file = folder / f"{service}.json"
        fleet.compose("cp", f"{service}:/var/lib/diloco/store/group-000/positions.json", str(file))
        shards = Positions.decode(file.read_bytes()).shards
        assert len(shards) == len(fleet.containers("learner"))
        for position in shards.values():
            notes = notes_from(LoaderRecord(**position._asdict()))
            for note in map(EncodedPosition, notes.starts, notes.places):
                counts = [x.place.num_batches for x in Record.read(note).positions]
                assert sum(counts) == position.local_step
                assert len(counts) == 1 or not is_same_data


@pytest.mark.parametrize(
    ("command", "shapes"),
    [(COMMAND, SHAPES), (TORCHRUN, ISLAND_SHAPES)],
    ids=["readme_script", "fsdp2"],
)
def test_a_script_is_healthy_keeps_its_state_and_is_exported(tmp_path, command, shapes):
    image, base = (f"decoupled-diloco/{x}:{os.environ['IMAGE_TAG']}" for x in ("train", "learner"))
    build_readme_image(image, base)
    fleet = ComposeFleet(
        LEARNER_IMAGE=image,
        LEARNER_COMMAND=command,
        PACE=0.2,
        DILOCO_TOTAL_GLOBAL_STEPS=STEPS,
        DILOCO_DATA_MODE="shards",
    )
    fleet.compose("--profile", "tools", "down", "--volumes", "--remove-orphans")
    fleet.compose("up", "--detach", "--no-build")
    fleet.wait_whole()
    learners = fleet.containers("learner")
    for learner in learners:
        assert inspect(learner)["Config"]["Image"] == image
        assert "diloco_" in run("docker", "exec", learner, "python", "-c", SCRAPE)

    # All stop together, so that the first to return has no peer.
    fleet.compose("stop", "learner", "learner-b")
    assert [inspect(x)["State"]["ExitCode"] for x in learners] == [143] * 3
    run("docker", "start", *learners)

    wait_for_a_good_end(fleet)
    assert fleet.global_step() == STEPS
    # The island's script draws new data at each start.
    assert_stored_positions(fleet, tmp_path, is_same_data=command == COMMAND)
    for folder in ("model", "metrics", "checkpoints"):
        fleet.compose("cp", f"evaluator:/var/lib/diloco/run/{folder}", str(tmp_path))
    checkpoints = list(tmp_path.glob("checkpoints/learner-*.safetensors"))
    assert len(checkpoints) == len(learners)
    for checkpoint in checkpoints:
        assert_kept_optimizer_state(tmp_path / f"metrics/{checkpoint.stem}.jsonl", checkpoint)
    model = safetensors.numpy.load_file(tmp_path / "model/model.safetensors")
    assert {name: tensor.shape for name, tensor in model.items()} == shapes


@pytest.mark.parametrize(
    ("command", "num_tokens"),
    [(COMMAND, 32_000), (TORCHRUN, 6_000)],
    ids=["readme_script", "fsdp2"],
)
def test_a_script_trains_the_tokens_that_compose_asks_for(tmp_path, command, num_tokens):
    image, base = (f"decoupled-diloco/{x}:{os.environ['IMAGE_TAG']}" for x in ("train", "learner"))
    build_readme_image(image, base)
    fleet = ComposeFleet(
        LEARNER_IMAGE=image,
        LEARNER_COMMAND=command,
        PACE=0.1,
        DILOCO_NUM_LEARNERS=2,
        DILOCO_TOTAL_TOKENS=num_tokens,
        DILOCO_WEIGHTING="tokens",
    )
    fleet.compose("--profile", "tools", "down", "--volumes", "--remove-orphans")
    fleet.compose("up", "--detach", "--no-build", "--scale=learner=1")
    wait_for_a_good_end(fleet)

    fleet.compose("cp", "evaluator:/var/lib/diloco/run/metrics", str(tmp_path))
    lines = [x for path in tmp_path.glob("metrics/learner-*.jsonl") for x in read_lines(path)]
    trained = sum(x["num_tokens"] for x in lines if x["kind"] == "step")
    assert num_tokens <= trained <= 1.05 * num_tokens


MIXTURE = """
import torch
from learner_client import Learner
from learner_client.integrations.loading import FleetBatchSampler

model = torch.nn.Sequential(*[torch.nn.Linear(7, 7) for _ in range(3)])
optimizer = torch.optim.AdamW(model.parameters())
sources = {"web": range(50_000), "code": range(50_000)}
with Learner(model, optimizer, tokens_per_step=64, automatic="declared") as learner:
    sampler = FleetBatchSampler(learner, sources, 64, weights={"web": 0.7, "code": 0.3})
    for indices in learner.batches(sampler):
        optimizer.zero_grad()
        model(torch.randn(64, 7)).square().mean().backward()
        optimizer.step()
        print("samples", *indices, flush=True)
"""


@pytest.mark.parametrize("recipe", ["fast", "finetune"])
def test_a_leased_mixture_keeps_its_weights_and_repeats_nothing(recipe):
    fleet = ComposeFleet(
        LEARNER_COMMAND=f"python -c {shlex.quote(MIXTURE)}",
        PACE=0.1,
        DILOCO_RECIPE=recipe,
        DILOCO_NUM_LEARNERS=2,
        DILOCO_QUORUM=2,
        DILOCO_TOTAL_TOKENS=16_000,
    )
    fleet.compose("--profile", "tools", "down", "--volumes", "--remove-orphans")
    fleet.compose("up", "--detach", "--no-build", "--scale=learner=1")
    wait_for_a_good_end(fleet)

    lines = "\n".join(run("docker", "logs", x) for x in fleet.containers("learner")).splitlines()
    samples = [int(x) for line in lines if line.startswith("samples ") for x in line.split()[1:]]
    assert len(set(samples)) == len(samples) >= 16_000
    assert sum(x < 50_000 for x in samples) / len(samples) == pytest.approx(0.7, abs=0.01)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("command", "num_ranks"),
    [
        (f"{COMMAND} transformers", 1),
        ("torchrun --nproc-per-node=2 /app/train.py transformers fsdp", 2),
    ],
    ids=["process", "island"],
)
def test_an_unchanged_trainer_joins_with_its_own_data_and_folder(tmp_path, command, num_ranks):
    image, base = (f"decoupled-diloco/{x}:{os.environ['IMAGE_TAG']}" for x in ("hf", "learner"))
    build_trainer_image(image, base, (ROOT / "tests/extras/unchanged_script.py").read_text())
    fleet = ComposeFleet(
        LEARNER_IMAGE=image,
        LEARNER_COMMAND=f"env RESULTS=/var/lib/diloco/run {command}",
        LEARNER_INTEGRATION="huggingface",
        PACE=0.1,
        DILOCO_NUM_LEARNERS=2,
        DILOCO_QUORUM=2,
        DILOCO_TOTAL_GLOBAL_STEPS=6,
    )
    fleet.compose("--profile", "tools", "down", "--volumes", "--remove-orphans")
    fleet.compose("up", "--detach", "--no-build", "--scale=learner=1")
    wait_for_a_good_end(fleet)

    fleet.compose("cp", "evaluator:/var/lib/diloco/run/.", str(tmp_path))
    model = safetensors.numpy.load_file(tmp_path / "model/model.safetensors")
    exported = [model[x].tolist() for x in ("embedding.weight", "head.weight", "head.bias")]
    first_samples = []
    for folder in (tmp_path / "outputs/output").iterdir():
        ranks = [json.loads(x.read_text()) for x in tmp_path.glob(f"{folder.name}.*.json")]
        assert [x["weights"] for x in ranks] == [exported] * num_ranks
        first_samples += [sample for x in ranks for sample in x["seen"][:8]]
    # These lie in the first pass, which the two sites and their ranks divide.
    assert len(set(first_samples)) == 2 * num_ranks * 8


ENGINES = {
    "deepspeed": (
        "env DS_ACCELERATOR=cpu deepspeed --num_gpus 2 /app/train.py --stage 3 --bf16",
        ("examples/deepspeed_zero.py", "examples/common.py"),
        ("head.weight", (256, 64)),
    ),
    "huggingface": (
        "env --chdir=/var/lib/diloco/run torchrun --nproc-per-node=2 /app/train.py",
        ("examples/accelerate_loop.py", "examples/common.py"),
        ("head.weight", (256, 64)),
    ),
    "megatron": (
        "torchrun --nproc-per-node=2 /app/megatron_on_cpu.py /app/train.py /app/LICENSE --tensor 2",
        ("examples/megatron_gpt.py", "tests/trainers/megatron_on_cpu.py", "LICENSE"),
        ("embedding.word_embeddings.weight", (256, 32)),
    ),
}
"""By extra: the command, the script with the files that it needs, and a tensor of its model."""


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize("extra", ENGINES)
def test_the_island_of_an_engine_keeps_its_state_and_is_exported(tmp_path, extra):
    command, files, (name, shape) = ENGINES[extra]
    image, base = (f"decoupled-diloco/{x}:{os.environ['IMAGE_TAG']}" for x in (extra, "learner"))
    build_extra_image(image, base, extra, *files)
    fleet = ComposeFleet(
        LEARNER_IMAGE=image,
        LEARNER_COMMAND=command,
        PACE=0.1,
        DILOCO_NUM_LEARNERS=1,
        DILOCO_RECIPE="fast",
        DILOCO_NUM_FRAGMENTS=4,
        DILOCO_SYNC_INTERVAL=12,
        DILOCO_TOTAL_GLOBAL_STEPS=STEPS,
    )
    fleet.compose("--profile", "tools", "down", "--volumes", "--remove-orphans")
    fleet.compose("up", "--detach", "--no-build", "--scale=learner=0")
    learner = fleet.container("learner-b")
    wait_for(lambda: fleet.global_step() > 0, "a global step")
    fleet.compose("stop", "learner-b")
    assert inspect(learner)["State"]["ExitCode"] == 143
    run("docker", "start", learner)
    wait_for_a_good_end(fleet)

    fleet.compose("cp", "evaluator:/var/lib/diloco/run/.", str(tmp_path))
    [checkpoint] = tmp_path.glob("checkpoints/learner-*.safetensors")
    assert_kept_optimizer_state(tmp_path / f"metrics/{checkpoint.stem}.jsonl", checkpoint)
    assert safetensors.torch.load_file(tmp_path / "model/model.safetensors")[name].shape == shape

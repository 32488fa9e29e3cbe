"""The Flax example in real fleets, from a wheel: beside PyTorch, and through kills."""

import contextlib
import re
from pathlib import Path

import jax
import numpy as np
import pytest
from flax.traverse_util import flatten_dict, unflatten_dict
from safetensors.numpy import load_file

from benchmarks.harness.process import Process
from diloco_fleet.local.plan import free_ports
from examples import flax_transformer as example
from learner_client.integrations.jax import load_published
from tests.trainers import flax_resnet
from tests.trainers.launched import EXAMPLES, Launched

pytestmark = pytest.mark.release

EXAMPLE = EXAMPLES / "flax_transformer.py"
TWINS = Path(__file__).with_name("jax_twins.py")
# The pace gives both libraries the same speed, and so the same rounds.
FLEET = ("--learners=2", "--pace=0.06")


def launch(folder, num_devices=1):
    folder.mkdir(exist_ok=True)
    return Launched(folder, JAX_NUM_CPU_DEVICES=str(num_devices))


def read_figures(fleet, process, words):
    log = (fleet.files.logs / f"{process}.log").read_text()
    return [float(x) for x in re.findall(rf"{words} ([\d.]+)", log)]


def train_through_a_kill(fleet, libraries, num_tokens):
    flags = [*FLEET, f"--total-tokens={num_tokens}", "--checkpoint-every-s=1000"]
    with fleet.running(*flags, "--", "python", TWINS, *libraries) as run:
        fleet.wait_for_global_step(60)
        fleet.kill("learner-1")
        (fleet.files.root.parent / "learner-1.ready").unlink()
        assert run.wait(250) == 0
    assert fleet.restarts() == {"learner-1": 1}
    return read_figures(fleet, "learner-1", "held-out loss")[-1]


def test_the_export_is_the_model_that_sharded_learners_and_the_evaluator_end_with(tmp_path):
    fleet = launch(tmp_path, num_devices=2)
    fleet.assert_runs_the_wheel()
    flags = [*FLEET, "--total-tokens=150000", f"--evaluate-command=python {EXAMPLE} --evaluate"]
    with fleet.running(*flags, "--", "python", EXAMPLE) as run:
        assert run.wait(250) == 0
    assert (fleet.restarts(), fleet.warnings()) == ({}, set())
    fleet.call("diloco", "export", fleet.files.root, "--out", "export")
    exported = unflatten_dict(load_file(tmp_path / "export/model.safetensors"), sep=".")
    loaded, _ = load_published(example.create_params(), fleet.files.root, axes=example.AXES)
    jax.tree.map(np.testing.assert_array_equal, loaded, exported)
    loss = float(example.compute_loss(exported, example.HELD_OUT))
    assert loss < 3
    for process in ("learner-0", "learner-1", "evaluator"):
        assert read_figures(fleet, process, "held-out loss")[-1] == pytest.approx(loss, abs=1e-5)


@pytest.mark.timeout(600)
def test_flax_learners_survive_a_kill_and_match_their_pytorch_twins(tmp_path):
    fleet = launch(tmp_path / "jax")
    loss = train_through_a_kill(fleet, ["jax", "jax"], 600_000)
    assert "FRESH_STATE" not in fleet.warnings()
    assert fleet.lines("learner-1", "recovered")[-1]["source"] == "peer"
    assert read_figures(fleet, "learner-1", "Adam's count")[-1] > 50
    assert set(read_figures(fleet, "learner-0", "compiled after step")) == {0}
    twins = launch(tmp_path / "torch")
    twin_loss = train_through_a_kill(twins, ["torch", "torch"], 600_000)
    print(f"held-out loss: Flax {loss:.4f}, PyTorch {twin_loss:.4f}")  # noqa: T201
    assert loss == pytest.approx(twin_loss, rel=0.02)


@pytest.mark.parametrize("libraries", [("torch", "jax"), ("jax", "torch")], ids="-".join)
def test_a_mixed_fleet_ends_with_equal_bits(tmp_path, libraries):
    """The killed learner cannot use its peer's optimizer state, and says so."""
    fleet = launch(tmp_path)
    assert train_through_a_kill(fleet, libraries, 160_000) < 3
    assert "FRESH_STATE" in fleet.warnings()
    fleet.call("diloco", "export", fleet.files.root, "--out", "export")
    exported = load_file(tmp_path / "export/model.safetensors")
    for name in ("learner-0", "learner-1"):
        own = load_file(tmp_path / f"{name}.safetensors")
        jax.tree.map(np.testing.assert_array_equal, own, exported)


@pytest.mark.timeout(600)
def test_a_resnet_trains_through_a_kill_and_is_exported_with_its_statistics(tmp_path):
    fleet = launch(tmp_path)
    flags = [*FLEET, "--total-tokens=40000", "--checkpoint-every-s=1000"]
    with fleet.running(*flags, "--", "python", flax_resnet.__file__) as run:
        fleet.wait_until(lambda: min(len(fleet.steps(x)) for x in (0, 1)) > 50, "50 steps of each")
        fleet.kill("learner-1")
        assert run.wait(400) == 0
    assert fleet.restarts() == {"learner-1": 1}
    assert fleet.lines("learner-1", "recovered")[-1]["source"] == "peer"
    fleet.call("diloco", "export", fleet.files.root, "--out", "export")
    exported = load_file(tmp_path / "export/model.safetensors")
    blank = flax_resnet.create_variables()
    params, stats = (
        unflatten_dict({name: exported[name] for name in flatten_dict(blank[x], sep=".")}, sep=".")
        for x in ("params", "batch_stats")
    )
    options = {"buffers": blank["batch_stats"], "axes": flax_resnet.AXES}
    *loaded, _ = load_published(blank["params"], fleet.files.root, **options)
    jax.tree.map(np.testing.assert_array_equal, loaded, [params, stats])
    accuracy = float(flax_resnet.measure_accuracy(params, stats))
    own = [read_figures(fleet, f"learner-{x}", "own accuracy")[-1] for x in (0, 1)]
    print(f"accuracy: export {accuracy:.2f}, learners {own}")  # noqa: T201
    assert accuracy > 90
    assert own == pytest.approx([accuracy] * 2, abs=2)


def test_the_example_passes_a_leader_kill(tmp_path):
    command = ["diloco", "chaos", "run", "leader-kill", "--short", "--", "python", EXAMPLE]
    with launch(tmp_path).started(*command) as run:
        assert run.wait(250) == 0


def test_the_launcher_of_a_container_stops_and_resumes_the_example(tmp_path):
    fleet = launch(tmp_path)
    address = f"--address=127.0.0.1:{free_ports(0)[0]}"
    serve = ["diloco-synchronizer", "serve", address, "--store=store", "--num-learners=1"]
    train = ["diloco-learner", "train", address, "--run-dir=run", "--learner-id=learner-0"]
    variables = {"DILOCO_COMMAND": f"python {EXAMPLE}", "JAX_NUM_CPU_DEVICES": "1"}
    with (
        fleet.started(*serve, "--total-tokens=80000"),
        contextlib.ExitStack() as stack,
    ):
        first = Process(stack, train, tmp_path / "first", variables, cwd=tmp_path)
        fleet.wait_until(lambda: len(fleet.steps(0)) > 30, "30 steps")
        first.stop()
        assert "held-out loss" not in first.output()
        second = Process(stack, train, tmp_path / "second", variables, cwd=tmp_path)
        assert second.wait(250) == 0
    assert "held-out loss" in second.output()
    assert fleet.lines("learner-0", "recovered")[-1]["source"] == "checkpoint"

"""What ``Fabric.setup`` returns trains under the names of the model, and never silently alone."""

import os
import subprocess
import sys

import pytest
import torch
from lightning import Fabric

from learner_client import Learner, load_published
from learner_client.launcher.environment import command_variables
from tests.support.learner.learner_kit import descend, flat, make_model
from tests.support.learner.published_kit import bits, exported, synchronizer


def test_a_plain_model_loads_the_run_of_a_fabric_loop(tmp_path):
    model, plain = make_model(), make_model(1)
    adam = torch.optim.AdamW(model.parameters())
    wrapped, optimizer = Fabric(accelerator="cpu").setup(model, adam)
    options = {"learner_id": "a", "tokens_per_step": 16}
    with synchronizer() as fleet, Learner(wrapped, optimizer, address=fleet.address, **options):
        load_published(plain, fleet.address)
        assert torch.equal(flat(plain), flat(model))
        assert exported(fleet.address, tmp_path, "--names", "parameters") == bits(
            model.state_dict()
        )
        descend(wrapped, optimizer)


LOOP = """
import importlib, sys, torch

fabric = importlib.import_module(sys.argv[1]).Fabric(accelerator="cpu")
model = fabric.setup(torch.nn.GRUCell(4, 4))
print("has only inferred", model(torch.ones(4)).shape, file=sys.stderr)
optimizer = fabric.setup_optimizers(torch.optim.SGD(model.parameters()))
optimizer.step()
print("has stepped", file=sys.stderr)
fabric.setup_optimizers(torch.optim.SGD(model.parameters()))

from learner_client import Learner, RunSettings

run = RunSettings(num_learners=1)
with Learner(model, optimizer, tokens_per_step=1, mode="local", settings=run) as learner:
    optimizer.step()
    print(learner.local_step)
"""


@pytest.mark.release
@pytest.mark.parametrize("package", ["lightning", "lightning_fabric"])
def test_under_the_integration_a_loop_is_advised_once_before_its_first_step(package, tmp_path):
    variables = command_variables(
        os.environ, journal=tmp_path / "a.jsonl", integration="lightning", stop_timeout_s=30
    )
    command = [sys.executable, "-c", LOOP, package]
    done = subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    assert done.stdout.split() == ["1"], done.stderr
    assert done.stderr.index("has only inferred") < done.stderr.index("Fabric loop")
    assert done.stderr.rindex("Fabric loop") < done.stderr.index("has stepped")


WARM_UP = """
import lightning, torch

net = torch.nn.GRUCell(4, 4)
fabric = lightning.Fabric(accelerator="cpu")
model, optimizer = fabric.setup(net, torch.optim.SGD(net.parameters()))
fabric.backward(model(torch.ones(4)).sum())
optimizer.step()
"""
TRAINER = """
class Module(lightning.LightningModule):
    def training_step(self, batch):
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())

module = Module()
module.net = net
loader = torch.utils.data.DataLoader(torch.randn(64, 4), 4)
lightning.Trainer(accelerator="cpu", max_steps=8, logger=False).fit(module, loader)
"""


def launch(script: str, folder) -> subprocess.CompletedProcess:
    (folder / "train.py").write_text(script)
    diloco = [sys.executable, "-c", "from diloco_fleet.cli import main; main()"]
    options = ["--learners=1", "--integration=lightning"]
    command = [*diloco, "run", *options, "--", sys.executable, "train.py"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


@pytest.mark.release
def test_a_script_may_step_with_fabric_before_its_trainer_joins(tmp_path):
    done = launch(WARM_UP + TRAINER, tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert list(tmp_path.rglob("*step=8.ckpt"))


@pytest.mark.release
def test_a_script_that_steps_only_with_fabric_fails_the_run(tmp_path):
    done = launch(WARM_UP, tmp_path)
    assert done.returncode != 0
    assert "a Fabric loop needs a Learner" in done.stdout + done.stderr
    assert any("#fabric-and-litgpt" in x.read_text() for x in tmp_path.rglob("*.log"))

"""A training loop that ends on request, and records its optimizer's state after every step.

The record stays on the device until the end, because reading it would hide a missing wait.
"""

import contextlib
import json
import time
from pathlib import Path

import torch
import torch.distributed as dist

from learner_client import Island, Learner
from tests.gpu.setups import SETUPS, WIDTH, Setup, network
from tests.gpu.training import BATCH, LAG_CYCLES, local, whole


class CrashError(Exception):
    """Leaves the learner without a last checkpoint."""


class Loop:
    def __init__(self, setup: Setup, device: str) -> None:
        torch.manual_seed(0)
        self.device = device
        self.model = network().to(device)
        self.module = setup.prepare(self.model)
        self.optimizer = setup.optimizer(list(self.model.parameters()), lr=0.01)
        self.scaler = torch.amp.GradScaler(device, 256, enabled=setup.has_loss_scaling)
        self.inputs = torch.randn(BATCH, WIDTH).to(device, self.model[0].weight.dtype)
        self.losses = []
        self.history = []

    def step(self, learner: Learner | Island) -> None:
        with torch.autocast(self.device, torch.float16, enabled=self.scaler.is_enabled()):
            loss = (self.module(self.inputs) - self.inputs).float().square().mean()
        self.scaler.scale(loss).backward()
        self.losses.append(loss.detach())
        learner.record_loss(loss)
        if self.device != "cpu":
            torch.get_device_module(self.device)._sleep(2 * LAG_CYCLES)
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad()
        self.record_state()
        time.sleep(0.01)

    def record_state(self) -> None:
        """Leaves out master weights, which take the published values at a join."""
        state = getattr(self.optimizer, "optim", self.optimizer).state
        entries = (x for p in self.model.parameters() for x in sorted(state.get(p, {}).items()))
        self.history.append([local(x).sum() for key, x in entries if key != "master"])

    def generator_state(self) -> list[int]:
        module = torch if self.device == "cpu" else torch.get_device_module(self.device)
        return module.get_rng_state().tolist()

    def report(self) -> dict:
        return {
            "history": [[(str(x.device), x.item()) for x in sums] for sums in self.history],
            "losses": [x.item() for x in self.losses],
            "last_generator": self.generator_state(),
            "weights": {
                name: whole(x.to(self.device)).tolist() for name, x in self.model.named_parameters()
            },
        }


def is_requested(path: Path, group) -> bool:
    """Whether any rank sees the file."""
    found = torch.tensor(int(path.exists()))
    if group is not None:
        dist.all_reduce(found, group=group)
    return bool(found)


def train(name: str, device: str, control: Path, options: dict) -> dict:
    """Trains until the run ends or the folder ``control`` has a file ``stop``.

    It crashes if there is a file ``crash`` too. Rank 0 appends each step's status to ``steps``.
    """
    setup = SETUPS[name]
    loop = Loop(setup, device)
    group = dist.new_group(backend="gloo") if setup.ranks else None
    learner = (Island if setup.ranks else Learner)(
        loop.module,
        loop.optimizer,
        tokens_per_step=BATCH,
        stateful={"scaler": loop.scaler},
        scheduler=torch.optim.lr_scheduler.ExponentialLR(loop.optimizer, 0.999),
        merged_buffers="*running_*",
        **options,
    )
    with contextlib.suppress(CrashError), learner, (control / "steps").open("a") as steps:
        loop.record_state()
        found = {"source": learner.status.state_source, "first_generator": loop.generator_state()}
        while not (learner.finished or is_requested(control / "stop", group)):
            loop.step(learner)
            if not (setup.ranks and dist.get_rank()):
                line = {"online": learner.status.online, "global_step": learner.global_step}
                print(json.dumps(line), file=steps, flush=True)
        if (control / "crash").exists():
            raise CrashError
        if learner.finished:
            learner.adopt_published(60)
    return found | loop.report()

"""A script that notices whenever another thread than its own touches one of its objects."""

import contextlib
import threading
import time
import traceback
from pathlib import Path
from unittest import mock

import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler, StepLR
from torch.overrides import TorchFunctionMode
from torch.utils.data import DataLoader, Dataset, TensorDataset

from learner_client import Island, Learner
from learner_client.model.tensors import leaves_of
from learner_client.services import watchdog

_KINDS = (nn.Module, torch.optim.Optimizer, LRScheduler, DataLoader, Dataset)


class Tripwire(TorchFunctionMode):
    """Sees each attribute of the watched objects, and each operation on the watched memory."""

    def __init__(self) -> None:
        super().__init__()
        self.touches = set()
        # Both keep their objects alive, so that no address is used again.
        self._objects = {}
        self._storages = {}

    def watch(self, *objects) -> None:
        """Makes the caller's thread the only one that may touch these objects."""
        for each in leaves_of(objects):
            if isinstance(each, torch.Tensor):
                storage = each.untyped_storage()
                self._storages[storage.data_ptr()] = threading.get_ident(), storage
            elif each is not None:
                self._objects[id(each)] = threading.get_ident(), each

    def __torch_function__(self, function, types, args=(), kwargs=None):
        for each in leaves_of([args, kwargs]):
            if isinstance(each, torch.Tensor) and each.numel():
                self._check(self._storages.get(each.untyped_storage().data_ptr()))
        return function(*args, **(kwargs or {}))

    def _check(self, watched) -> None:
        if watched is not None and watched[0] != threading.get_ident():
            callers = [x for x in traceback.extract_stack() if "learner_client" in x.filename]
            self.touches.add(" > ".join(frame.name for frame in callers[-4:]))

    @contextlib.contextmanager
    def armed(self):
        """Covers all threads that start in the block."""
        bootstrap = threading.Thread._bootstrap_inner

        def bootstrap_in_mode(thread):
            with self:
                bootstrap(thread)

        def get_attribute(instance, name):
            self._check(self._objects.get(id(instance)))
            return object.__getattribute__(instance, name)

        with contextlib.ExitStack() as patches:
            patch = lambda *what: patches.enter_context(mock.patch.object(*what))  # noqa: E731
            patch(threading.Thread, "_bootstrap_inner", bootstrap_in_mode)
            patch(watchdog, "_TICK_S", 0.01)
            for kind in _KINDS:
                patch(kind, "__getattribute__", get_attribute)
            yield self


def train(tripwire, kind, address, folder, is_done) -> str:
    """Trains with every kind of state, and returns where the optimizer's came from."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 8), nn.Linear(8, 1))
    model.to(torch.bfloat16)[2].bias.requires_grad_(False)
    optimizer = torch.optim.ASGD(model.parameters())  # It keeps a copy of the weights.
    scheduler = StepLR(optimizer, 100)
    loader = DataLoader(TensorDataset(torch.randn(64, 4, dtype=torch.bfloat16)), batch_size=4)
    tripwire.watch(*model.modules(), optimizer, scheduler, loader, loader.dataset)
    tripwire.watch(*model.parameters(), *model.buffers(), loader.dataset.tensors)

    def backward(inputs):
        loss = model(inputs).square().mean()
        loss.backward()
        tripwire.watch(loss, [parameter.grad for parameter in model.parameters()])
        learner.record_loss(loss)

    with kind(
        model,
        optimizer,
        tokens_per_step=4,
        scheduler=scheduler,
        address=address,
        learner_id=Path(folder).name,
        recover="checkpoint",
        checkpoints=folder,
        checkpoint_every_s=0.05,
        metrics_address="127.0.0.1:0",
    ) as learner:
        first_step = learner.global_step
        for number, [inputs] in enumerate(learner.batches(loader)):
            backward(inputs)
            overdue_at = time.monotonic() + 0.3
            while number == 5 and time.monotonic() < overdue_at:  # The watchdog looks closer.
                optimizer.zero_grad(set_to_none=False)  # Their sum would make the model diverge.
                backward(inputs)
            optimizer.step()
            optimizer.zero_grad()
            tripwire.watch(list(optimizer.state.values()))
            if number > 5 and learner.global_step >= first_step + 4 and is_done():
                break
        learner.adopt_published()
    return learner.status.state_source


def restart(kind: str, address: str, folder: str) -> list:
    """Trains, and then again from its checkpoint. Returns both sources, and the touches."""
    arguments = {"Island": Island, "Learner": Learner}[kind], address, folder, lambda: True
    with Tripwire().armed() as tripwire:
        sources = [train(tripwire, *arguments) for _ in range(2)]
    return [sources, sorted(tripwire.touches)]

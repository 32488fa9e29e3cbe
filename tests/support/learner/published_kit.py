"""Stores written without a fleet, and a real synchronizer in a thread of this process."""

import asyncio
import contextlib
import dataclasses
import threading
from collections.abc import Iterator
from pathlib import Path

import torch
from click.testing import CliRunner
from safetensors.torch import load_file
from torch import nn

from decoupled_diloco.layout import Strategy, build_layout
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.storage.store_format import EXPORT_NAMES_KEY
from decoupled_diloco.values.versions import Version
from diloco_fleet.commands.export import command
from learner_client import ModuleParameters
from learner_client.model.saved_forms import export_names_of
from synchronizer_server.store.base import Manifest
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.run_layout import layout_description
from tests.support.synchronizer import store_scenario
from tests.support.synchronizer.fake_learner import LoopbackLeader, make_settings
from tests.support.synchronizer.store_faults import at_once


def tied_model(seed: int = 0, dtype: torch.dtype = torch.float32) -> nn.Module:
    """An embedding that is tied to the head, a body, and a scalar."""
    torch.manual_seed(seed)
    model = nn.Sequential(
        nn.Embedding(16, 8), nn.Linear(8, 12), nn.Linear(12, 8), nn.Linear(8, 16, bias=False)
    )
    model[3].weight = model[0].weight
    model.scale = nn.Parameter(torch.randn(()))
    return model.to(dtype)


def split_heads(_module, state, prefix, _metadata) -> None:
    """Saves a fused projection of 2 groups of (2 query, 1 key, 1 value) heads as three tensors."""
    for kind in ("weight", "bias"):
        fused = state.pop(prefix + kind)
        if hasattr(fused, "full_tensor"):
            fused = fused.full_tensor()
        heads = fused.reshape(2, 4, -1, *fused.shape[1:])
        for name, part in (("q", heads[:, :2]), ("k", heads[:, 2]), ("v", heads[:, 3])):
            state[f"{prefix}{name}.{kind}"] = part.reshape(-1, *fused.shape[1:]).contiguous()


def fused_model(seed: int = 0) -> nn.Module:
    """A model whose first layer is saved by `split_heads`."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(8, 24), nn.Linear(24, 8))
    model[0].register_state_dict_post_hook(split_heads)
    return model


def run_export(source, out, *options) -> str:
    arguments = [str(source), "--out", str(out), *options]
    return CliRunner().invoke(command, arguments, catch_exceptions=False).output


def exported(source, out, *options) -> dict:
    run_export(source, out, *options)
    return bits(load_file(out / "model.safetensors"))


def bits(tensors) -> dict[str, tuple]:
    """Dtype, shape and bytes by name: equal only for tensors that are equal bit for bit."""
    return {
        name: (x.dtype, tuple(x.shape), x.detach().reshape(-1).view(torch.uint8).tolist())
        for name, x in dict(tensors).items()
    }


class StoredRun:
    """Writes the rounds of a run into a store; ``model`` holds what a learner would hold."""

    def __init__(
        self,
        path: Path,
        model: nn.Module,
        *,
        strategy="balanced",
        described=None,
        num_fragments=9,
        **options,
    ) -> None:
        self.model, self._parameters = model, ModuleParameters(model)
        self.layout = build_layout(
            self._parameters.tensors,
            strategy=Strategy(strategy),
            num_fragments=num_fragments,
            overlap=1,
        )
        self.store = DiskStore(path, store_scenario.RUN, background=at_once, **options)
        self.store.load()
        described = {EXPORT_NAMES_KEY: export_names_of(self._parameters), **(described or {})}
        self.store.open_run({"layout": layout_description(self.layout), **described})
        self.store.begin_term(1)
        self.states = states = {x.index: self._draw(x) for x in self.layout.fragments}
        self.record = dataclasses.replace(
            store_scenario.seed()[0],
            versions=tuple(Version(1, 0, state.digest()) for state in states.values()),
            layout_fingerprint=self.layout.fingerprint,
        )
        self.store.commit(self.record, states)

    def advance(self, num_rounds: int) -> StoredRun:
        for _ in range(num_rounds):
            step = self.record.global_step + 1
            index = step % self.layout.num_fragments
            versions = list(self.record.versions)
            state, entry = store_scenario.logged_step(self.states[index], versions[index], 1, step)
            self.states[index], versions[index] = state, entry.result
            vector = torch.from_numpy(state.published)
            self._parameters.write_fragment(self.layout.fragments[index], vector)
            self.record = dataclasses.replace(
                self.record, global_step=step, fragment=index, versions=tuple(versions)
            )
            self.store.commit(self.record, {index: state}, {index: entry})
        return self

    def snapshot(self) -> SnapshotName:
        name = SnapshotName(1, self.record.global_step)
        self.store.pin(self.store.cut())
        manifest = Manifest(
            name=name, run_id=self.record.run_id, group=0, versions=(), participants={}, left_out={}
        )
        self.store.snapshots.keep(manifest, 2)
        return name

    def _draw(self, fragment) -> FragmentState:
        generator = torch.Generator().manual_seed(fragment.index)
        vector = torch.randn(fragment.num_elements, generator=generator)
        self._parameters.write_fragment(fragment, vector)
        return FragmentState.seeded(vector.numpy())


@contextlib.contextmanager
def synchronizer(store=None, **settings) -> Iterator[LoopbackLeader]:
    """The real engine behind a loopback port; ``fleet.wait`` runs a coroutine in its loop."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()

    def wait(work):
        return asyncio.run_coroutine_threadsafe(work, loop).result(30)

    defaults = {"num_learners": 2, "num_fragments": 3, "overlap": 1, "startup_wait_s": 0.1}
    fleet = LoopbackLeader(
        make_settings(**(defaults | settings)), **({"store": store} if store else {})
    )
    fleet.wait = wait
    try:
        wait(fleet.start())
        try:
            yield fleet
        finally:
            wait(fleet.stop())
    finally:
        wait(loop.shutdown_asyncgens())
        wait(loop.shutdown_default_executor())
        loop.call_soon_threadsafe(loop.stop)
        thread.join(30)
        loop.close()

"""The probe sees a loop's batches and learning rate, and disturbs neither model nor compiler."""

import copy
import dataclasses
import pickle
import subprocess
import sys

import pytest
import torch
from torch import nn

from learner_client.model.devices import LateCopy
from learner_client.services import fingerprints
from learner_client.services.fingerprints import OPENING_STEPS, SameBatches
from tests.support.learner.bare_script import bare_script


@dataclasses.dataclass
class Batch:
    features: dict


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 2)

    def forward(self, x=None, *, batch=None):
        return self.layer(batch.features["x"][0] if x is None else x)


def draws(seed, count=OPENING_STEPS + 1, rows=3):
    return torch.randn(count, rows, 4, generator=torch.Generator().manual_seed(seed))


def probe_of(model, optimizer=None):
    probe = SameBatches(bare_script(model, [optimizer] if optimizer else []))
    probe.on_join()
    return probe


def end_step(probe):
    probe.before_step(is_leased=lambda: False)
    signals = probe._script.probe.signals()
    probe.after_step()
    return signals


@pytest.fixture(autouse=True)
def _stop_looking():
    yield
    for each in tuple(fingerprints._thread.looking):
        each.stop()
    sys.setprofile(None)


def opening_of(batches, call=lambda model, x: model(x)):
    probe = probe_of(model := Net())
    for batch in batches:
        call(model, batch)
        opening = end_step(probe).opening
    probe.stop()
    return opening


def evaluates_too(model, x):
    with torch.no_grad():
        model(torch.randn(3, 4))
    model(x)


@pytest.mark.parametrize(
    "call",
    [
        lambda model, x: model(batch=Batch({"name": "text", "x": [x]})),
        lambda model, x: model.forward(x),
        lambda model, x: model(x.t().contiguous().t()),
        evaluates_too,
    ],
    ids=["nested keyword", "only its child", "another memory format", "evaluation"],
)
@pytest.mark.parametrize("rows", [3, 5000])
def test_the_opening_follows_the_batches_however_they_reach_the_model(call, rows):
    expected = opening_of(draws(0, rows=rows))
    assert opening_of(draws(0, rows=rows), call) == expected
    assert opening_of(draws(1, rows=rows), call).digest != expected.digest


def test_a_second_epoch_is_noticed_and_a_constant_input_has_no_opening():
    first = opening_of(draws(0, 50))
    assert not first.recurs
    assert opening_of([*draws(0, 50), *draws(0, 50)]) == first._replace(recurs=True)
    assert opening_of([*draws(0, 5)] * 4).recurs
    assert opening_of([torch.ones(3, 4)] * 40) is None


def test_inputs_that_cannot_be_read_are_passed_over():
    assert opening_of(draws(0), lambda model, x: torch.vmap(model)(x)) is None


def test_a_copy_from_a_gpu_is_read_only_once_it_has_arrived(monkeypatch):
    expected = opening_of(draws(0))
    monkeypatch.setattr(fingerprints, "_sample_of", lambda x: LateCopy([x]))
    monkeypatch.setattr(LateCopy, "is_ready", lambda _: False)
    probe = probe_of(model := Net())
    for batch in draws(0):
        model(batch)
        assert end_step(probe).opening is None
    monkeypatch.setattr(LateCopy, "is_ready", lambda _: True)
    assert end_step(probe).opening == expected


def test_copies_of_the_model_are_not_observed_and_load_without_this_library():
    probe = probe_of(model := Net())
    assert b"learner_client" not in pickle.dumps(model)
    teacher = torch.compile(copy.deepcopy(model), backend="eager", fullgraph=True)
    for batch in draws(0):
        teacher(batch)
        opening = end_step(probe).opening
    assert opening is None
    assert not any(x._forward_pre_hooks for x in model.modules())
    assert sys.getprofile() is None


def test_a_profiler_is_left_in_place_and_the_yielded_batches_serve_instead():
    expected, probe = opening_of(draws(0)), probe_of(model := Net())
    sys.setprofile(profiler := lambda *_: None)
    for batch in draws(0):
        probe.on_batch(batch)
        model(batch)
        opening = end_step(probe).opening
    assert (opening, sys.getprofile()) == (expected, profiler)


@pytest.mark.parametrize("given", ["compiled", "original", "compiled in place", "in a function"])
def test_a_compiled_model_keeps_its_one_graph_and_has_an_opening(given):
    torch.compiler.reset()
    graphs, model = [], Net()
    options = {"backend": lambda graph, _: graphs.append(graph) or graph, "fullgraph": True}
    if given == "compiled in place":
        model.compile(**options)
    called = model if given == "compiled in place" else torch.compile(model, **options)
    if given == "in a function":
        called = torch.compile(lambda x: model(x), **options)  # noqa: PLW0108
    probe = probe_of(called if given == "compiled" else model)
    for batch in [x.clone() for x in draws(0, 20)] * 2:
        if given == "in a function":
            probe.on_batch(batch)
        called(batch)
        opening = end_step(probe).opening
    assert (len(graphs), opening) == (1, opening_of(draws(0, 20))._replace(recurs=True))


def test_the_rate_is_the_highest_that_can_be_read_on_the_host_unless_one_is_recorded():
    model = nn.Sequential(Net(), Net(), Net())
    optimizer = torch.optim.SGD([{"params": x.parameters()} for x in model])
    rates = (0.125, torch.tensor(0.5), torch.ones((), device="meta"))
    for group, rate in zip(optimizer.param_groups, rates, strict=True):
        group["lr"] = rate
    probe = probe_of(model, optimizer)
    assert end_step(probe).learning_rate == 0.5
    probe._script.probe.recorded_rate = 0.0
    assert end_step(probe).learning_rate == 0
    assert end_step(probe_of(model)).learning_rate is None


_COMPILES_LATE = """
import sys, torch
from learner_client.services.fingerprints import SameBatches
from tests.support.learner.bare_script import bare_script
model = torch.nn.Linear(2, 2)
fingerprints = SameBatches(bare_script(model))
fingerprints.on_join()
for step in range(6):
    if step == 3:
        assert "torch._dynamo" not in sys.modules
        model = torch.compile(model, backend="eager", fullgraph=True)
        assert sys.getprofile() is None
    model(torch.rand(2))
    known = list(fingerprints._end_step())
    fingerprints.after_step()
assert known
assert torch._dynamo.utils.counters["stats"]["unique_graphs"] == 1
"""


@pytest.mark.release
def test_it_leaves_the_import_of_the_compiler_to_a_script_that_compiles_later():
    subprocess.run([sys.executable, "-c", _COMPILES_LATE], check=True)

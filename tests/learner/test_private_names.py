"""A private name that PyTorch has dropped costs one feature, and gives a warning."""

import re

import pytest
import torch
from torch import nn

from learner_client.model import devices, module_buffers
from learner_client.model.copying import pack, unpack
from learner_client.model.saved_forms import describe_names
from tests.support.documents import ROOT
from tests.support.learner.learner_kit import flat, make_model


def test_the_core_imports_no_private_module_of_torch():
    folders = ("services", "island", "model", "state", "step", "sync")
    paths = [x for folder in folders for x in (ROOT / "learner_client" / folder).glob("*.py")]
    pattern = re.compile(r"^(from|import) torch\S*(\._| import .*\b_)", re.MULTILINE)
    assert [x.name for x in paths if pattern.search(x.read_text(encoding="utf-8"))] == []


@pytest.mark.parametrize(
    "path",
    [
        "torch._foreach_copy_",
        "torch._utils._flatten_dense_tensors",
        "torch._utils._unflatten_dense_tensors",
    ],
)
def test_weights_are_copied_without_a_shortcut(path, monkeypatch, caplog, request):
    monkeypatch.delattr(path)
    devices.shortcut.cache_clear()
    request.addfinalizer(devices.shortcut.cache_clear)
    source, target = make_model(0), make_model(1)
    vector = torch.empty_like(flat(source))
    for _ in range(2):
        pack([x.data for x in source.parameters()], vector)
        unpack(vector, [x.data for x in target.parameters()])
    assert torch.equal(flat(target), flat(source))
    assert caplog.text.count("FEATURE_DISABLED") == caplog.text.count(path) == 1


def test_without_a_dispatch_mode_only_the_names_of_an_export_are_lost(monkeypatch, caplog):
    model = nn.Linear(2, 2)
    model.register_state_dict_post_hook(lambda _, state, *__: state.update(w=state.pop("weight")))
    assert describe_names(model).added == {"w": "weight"}
    monkeypatch.delattr("torch.utils._python_dispatch.TorchDispatchMode")
    assert "cannot record" in describe_names(model).state_dict_problem
    assert "FEATURE_DISABLED" in caplog.text


def test_buffers_of_unknown_persistence_are_left_out(monkeypatch, caplog, request):
    model, initialize = nn.BatchNorm1d(2), nn.Module.__init__

    def initialize_without_the_set(module):
        initialize(module)
        del module._non_persistent_buffers_set

    monkeypatch.setattr(nn.Module, "__init__", initialize_without_the_set)
    module_buffers._knows_persistence.cache_clear()
    request.addfinalizer(module_buffers._knows_persistence.cache_clear)
    assert module_buffers.persistent_buffers(model) == {}
    assert caplog.text.count("FEATURE_DISABLED") == 1

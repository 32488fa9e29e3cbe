"""The learner's GPU path, as far as the meta device can show it. See also ``tests/gpu``."""

import pytest
import torch
from torch import nn

from decoupled_diloco.layout import layout_in
from learner_client import Learner, ModuleParameters, OptimizerState, UsageError, load_published
from learner_client.checkpoint.training_state import (
    TrainingState,
    load_training_state,
    save_training_state,
)
from learner_client.data.order import epoch_order
from learner_client.model import safetensors_io
from learner_client.model.inner_state import decode_state, encode_state
from learner_client.model.module_buffers import ModuleBuffers, _is_known
from tests.support.learner.learner_kit import (
    NAME,
    alone,
    descend,
    flat,
    local_vector,
    make_model,
    make_settings,
    train,
)
from tests.support.learner.published_kit import StoredRun, bits, tied_model
from tests.support.learner.served_synchronizer import served


def exchange_fragment(server, learner, model):
    """Pushes fragment 1 after a step, then applies an update of it; checks both."""
    service = server.service
    server.wait(lambda: NAME in service._down)
    before, num_pushes = local_vector(learner, 1), len(service.pushes)
    train(model)
    learner.step(num_tokens=1)
    server.do(lambda: service.pull(NAME, 1, 1))
    server.wait(lambda: len(service.pushes) > num_pushes)
    assert torch.equal(service.pushes[-1].vector, before - local_vector(learner, 1))
    server.do(lambda: service.publish(1, 1, torch.ones_like(before)))
    assert learner.wait_synced(20, global_step=1)
    expected = service.published[1][1].to(next(model.parameters()).dtype)
    assert torch.equal(local_vector(learner, 1), expected.float())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_learner_pushes_and_is_updated_under_another_default_device(dtype):
    model = make_model(dtype=dtype)
    with (
        served() as server,
        torch.device("meta"),
        Learner(model, learner_id=NAME, address=server.address) as learner,
    ):
        exchange_fragment(server, learner, model)
        assert {x.device.type for x in learner.state_dict().values()} == {"cpu"}


def test_a_training_state_is_saved_and_restored_under_another_default_device(tmp_path):
    model, other = make_model(), make_model(1)
    optimizers = [torch.optim.AdamW(x.parameters()) for x in (model, other)]
    descend(model, optimizers[0])
    _is_known.cache_clear()
    safetensors_io._dtype_code.cache_clear()
    with torch.device("meta"):
        with alone(model) as learner:
            learner.step(num_tokens=1)
            inner = OptimizerState(model, optimizers[0])
            save_training_state(
                tmp_path / "state", TrainingState.capture(model, inner, learner, {"at": 3})
            )
        resumed = alone(other)
        state = load_training_state(tmp_path / "state")
        state.restore(other, OptimizerState(other, optimizers[1]), resumed)
        with resumed:
            assert (resumed.local_step, state.data) == (1, {"at": 3})
        moved = decode_state(encode_state({"x": flat(model)}))
        buffers, unshared = ModuleBuffers(nn.BatchNorm1d(2, device="cpu")).read()
    assert torch.equal(moved["x"], flat(other))
    assert (len(buffers), unshared) == (3, [])
    assert descend(model, optimizers[0]) == descend(other, optimizers[1])
    assert torch.equal(flat(model), flat(other))


def test_published_weights_and_leased_data_ignore_the_default_device(tmp_path):
    run, other = StoredRun(tmp_path, tied_model()).advance(3), tied_model(1)
    with torch.device("meta"):
        assert load_published(other, tmp_path) == 3
        order = epoch_order(5, epoch=1, seed=0)
    run.store.close()
    assert bits(other.state_dict()) == bits(run.model.state_dict())
    assert sorted(order) == list(range(5))


def test_a_step_inside_a_cuda_graph_capture_is_refused_and_not_counted(monkeypatch):
    model = make_model()
    with alone(model) as learner, monkeypatch.context() as patch:
        patch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("cuda"))
        patch.setattr(torch.cuda, "is_initialized", lambda: True)
        patch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
        with pytest.raises(UsageError, match="outside the graph"):
            learner.step(num_tokens=1)
    assert learner.local_step == 0


def test_updates_keep_the_addresses_that_a_cuda_graph_reads():
    model = make_model()
    model.register_buffer("positions", torch.arange(4).expand(2, 4))
    addresses = [x.data_ptr() for x in model.state_dict().values()]
    with alone(model) as learner:
        learner.step(num_tokens=1)
        learner.adopt_published()
    ModuleBuffers(model).write(ModuleBuffers(model).read()[0])
    assert [x.data_ptr() for x in model.state_dict().values()] == addresses


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_the_local_view_of_a_large_piece_is_rounded_throughout(dtype):
    parameters = ModuleParameters(nn.Linear(601, 500, dtype=dtype))
    fragment, _ = layout_in(make_settings(), parameters.tensors).fragments
    assert fragment.num_elements == 300_500
    vector = torch.randn(fragment.num_elements)
    assert torch.equal(parameters.local_view_of(fragment, vector), vector.to(dtype).float())

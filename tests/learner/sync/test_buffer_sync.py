"""Persistent buffers reach joiners, the end of a run and exports, through a real synchronizer."""

import contextlib
import logging
import math
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from learner_client import Learner, load_published
from learner_client.model import module_buffers
from learner_client.model.module_buffers import decode_buffers
from learner_client.published.export import write_export
from learner_client.published.sources import open_published
from learner_client.transport.grpc import GrpcTransport
from synchronizer_server.store.disk import DiskStore
from tests.support.learner.published_kit import bits, synchronizer


def normed_model(seed: int) -> nn.Module:
    """BatchNorm, and constants of several dtypes, one of them random and one a mask."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Linear(6, 2))
    model.register_buffer("projection", torch.randn(3, 2).to(torch.bfloat16).T)
    model.register_buffer("mask", torch.full((3, 3), -math.inf).triu(1))
    model.register_buffer("flags", torch.rand(5) < 0.5)
    model.register_buffer("positions", torch.arange(3).expand(2, 3))
    model.register_buffer("scratch", torch.randn(2), persistent=False)
    return model


def state(model: nn.Module) -> dict:
    return bits({name: x.contiguous() for name, x in model.state_dict().items()})


def buffers(model: nn.Module) -> dict:
    return {k: v for k, v in state(model).items() if k not in dict(model.named_parameters())}


def train_until(learner: Learner, model: nn.Module, done, step=None) -> None:
    give_up = time.monotonic() + 30
    while not done():
        assert time.monotonic() < give_up
        model(torch.randn(8, 4) + 3)
        model[2].bias.data += 0.01
        step() if step else learner.step(num_tokens=8)
        time.sleep(0.002)


def held(fleet) -> dict:
    return bits(decode_buffers(fleet.engine.buffers.current)[0])


def warnings_in(caplog) -> list[str]:
    return [x.getMessage() for x in caplog.records if "buffers" in x.getMessage()]


@pytest.fixture(autouse=True)
def _warnings_only(caplog):
    caplog.set_level(logging.WARNING)


def test_joiner_starts_with_the_seeders_buffers_and_keeps_non_persistent_ones():
    first, second = normed_model(0), normed_model(1)
    scratch = second.scratch.clone()
    with (
        synchronizer() as fleet,
        Learner(first, address=fleet.address, learner_id="a"),
        Learner(second, address=fleet.address, learner_id="b"),
    ):
        assert state(second) == state(first) == state(normed_model(0))
    assert torch.equal(second.scratch, scratch)


def test_joiner_and_restored_learner_take_the_trained_statistics():
    first, second = normed_model(0), normed_model(1)
    with synchronizer() as fleet:
        with Learner(first, address=fleet.address, learner_id="a") as learner:
            train_until(learner, first, lambda: fleet.engine.buffers.current.global_step >= 3)
            saved = learner.state_dict()
        with Learner(second, address=fleet.address, learner_id="b"):
            assert buffers(second) == held(fleet)
            assert second[1].num_batches_tracked > 0
        first[1].running_mean.fill_(7.0)
        restored = Learner(first, address=fleet.address, learner_id="a")
        restored.load_state_dict(saved)
        with restored:
            assert buffers(first)["1.running_mean"] == held(fleet)["1.running_mean"]


def with_table(base: float, seed: int) -> nn.Module:
    model = normed_model(seed)
    model.register_buffer("frequencies", base ** -(torch.arange(8) / 8))
    model.register_buffer("scale", torch.tensor(base))
    return model


@pytest.mark.parametrize("is_restored", [False, True])
def test_restart_keeps_a_changed_table_but_not_a_redrawn_or_trained_buffer(tmp_path, is_restored):
    first, second = with_table(1e4, 0), with_table(5e5, 1)
    with synchronizer(num_learners=1) as fleet:
        for model, num_steps in ((first, 4), (second, 8)):
            optimizer = torch.optim.SGD(model.parameters())
            options = {"tokens_per_step": 8, "checkpoints": tmp_path if is_restored else None}
            with Learner(
                model, optimizer, address=fleet.address, learner_id="a", **options
            ) as learner:
                assert torch.equal(model.projection, first.projection)
                assert model is first or model[1].num_batches_tracked > 0
                train_until(
                    learner, model, lambda n=num_steps: learner.global_step >= n, optimizer.step
                )
        for name in ("frequencies", "scale"):
            assert buffers(second)[name] == held(fleet)[name] == buffers(with_table(5e5, 1))[name]


def test_constant_that_a_site_computes_for_itself_stays_the_runs_after_a_restart():
    with synchronizer() as fleet:
        for turn, (name, base) in enumerate([("a", 1e4), ("b", 2e4)] * 2):
            model = with_table(base, 0)
            torch.manual_seed(turn)  # The leader refuses sites that draw the same batches.
            with Learner(model, address=fleet.address, learner_id=name) as learner:
                assert model.scale == 1e4
                last = learner.global_step + 2
                train_until(learner, model, lambda last=last: learner.global_step >= last)


@pytest.mark.integration
def test_all_learners_and_every_export_agree_after_a_complete_run(tmp_path, caplog):
    models = [normed_model(seed) for seed in range(4)]

    def learn(model, name, address):
        with Learner(model, address=address, learner_id=name) as learner:
            train_until(learner, model, lambda: learner.finished)
            learner.adopt_published()

    with (
        contextlib.closing(DiskStore(tmp_path / "store", "run")) as store,
        synchronizer(store, run_id="run", total_global_steps=20, quorum=2) as fleet,
        ThreadPoolExecutor(2) as pool,
    ):
        list(pool.map(learn, models, "ab", [fleet.address] * 2))
        load_published(models[2], fleet.address)
    with (
        contextlib.closing(DiskStore(tmp_path / "store", "run")) as store,
        synchronizer(store, run_id="run", total_global_steps=20, quorum=2) as restarted,
    ):
        learn(models[3], "b", restarted.address)
    with open_published(tmp_path / "store") as published:
        write_export(published, tmp_path / "out")
    exported = bits(load_file(tmp_path / "out/model.safetensors"))
    assert [state(model) for model in models] == [exported] * 4
    assert models[0][1].num_batches_tracked >= 20
    assert not warnings_in(caplog)


def test_learner_that_leaves_a_run_without_an_end_delivers_its_buffers():
    model = normed_model(0)
    with synchronizer() as fleet:
        with Learner(model, address=fleet.address, learner_id="a") as learner:
            train_until(learner, model, lambda: learner.global_step >= 1)
            assert learner.global_step < 3, "no full sync has ended"
        assert held(fleet) == buffers(model)


def test_non_finite_statistics_never_replace_sound_ones(caplog):
    model = normed_model(0)
    with (
        synchronizer(total_global_steps=9) as fleet,
        Learner(model, address=fleet.address, learner_id="a") as learner,
    ):
        model[1].running_var[0] = math.inf
        train_until(learner, model, lambda: learner.finished)
        learner.adopt_published()
        assert buffers(model) == held(fleet)
        assert model[1].running_var.isfinite().all()
        assert model[1].num_batches_tracked > 0, "the statistics are shared again once sound"
    (warning,) = warnings_in(caplog)
    assert "1.running_var" in warning


def test_buffers_beyond_the_limit_are_named_and_the_rest_is_shared(monkeypatch, caplog):
    monkeypatch.setattr(module_buffers, "MAX_PAYLOAD_BYTES", 8000)
    model = normed_model(0)
    model.register_buffer("table", torch.zeros(2000))
    with synchronizer() as fleet, Learner(model, address=fleet.address, learner_id="a"):
        assert held(fleet) == buffers(normed_model(0))
        with open_published(fleet.address) as published:
            assert published.omitted_buffers == ("table",)
    (warning,) = warnings_in(caplog)
    assert "table" in warning


def test_buffer_of_another_shape_is_left_alone_with_a_warning(caplog):
    first, second = normed_model(0), normed_model(1)
    second.mask = torch.zeros(5, 5)
    with (
        synchronizer() as fleet,
        Learner(first, address=fleet.address, learner_id="a"),
        Learner(second, address=fleet.address, learner_id="b"),
    ):
        assert torch.equal(second.projection, first.projection)
        assert second.mask.shape == (5, 5)
    (warning,) = warnings_in(caplog)
    assert "mask" in warning


def test_model_without_persistent_buffers_makes_no_call(monkeypatch):
    calls = []
    monkeypatch.setattr(GrpcTransport, "offer_buffers", lambda *_: calls.append("offer"))
    monkeypatch.setattr(GrpcTransport, "fetch_buffers", lambda *_: calls.append("fetch"))
    model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2))
    model.register_buffer("scratch", torch.randn(2), persistent=False)
    with (
        synchronizer(total_global_steps=6) as fleet,
        Learner(model, address=fleet.address, learner_id="a") as learner,
    ):
        train_until(learner, model, lambda: learner.finished)
        learner.adopt_published()
    assert not calls

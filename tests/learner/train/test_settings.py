"""Training settings, presets, learning-rate schedule, optimizer, device."""

import dataclasses
import json
import math
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from decoupled_diloco.errors import Reason, UsageError
from learner_client.core.schedule import ScheduleClock
from learner_client.train.device import compute_precision, resolve_device
from learner_client.train.model import build_model, token_loss
from learner_client.train.model_config import ModelConfig
from learner_client.train.optimizer import build_optimizer, learning_rate_at, set_learning_rate
from learner_client.train.settings import PRESETS, TrainSettings
from tests.support.learner.presets import preset_config


@given(
    st.builds(
        TrainSettings,
        preset=st.sampled_from(sorted(PRESETS)),
        learning_rate=st.floats(1e-6, 1.0),
        seed=st.integers(0, 2**63 - 1),
        precision=st.sampled_from(["fp32", "bf16"]),
        tokenizer=st.text(min_size=1),
        corpus_hash=st.text(),
    )
)
def test_settings_survive_json_exactly(settings: TrainSettings) -> None:
    assert TrainSettings.from_json(settings.to_json()) == settings


def test_the_json_text_is_that_of_the_previous_release() -> None:
    """In a rolling upgrade, a standby refuses a leader whose text differs from its own."""
    text = (Path(__file__).parents[1] / "released" / "trainer-protocol-2.json").read_text().strip()
    assert TrainSettings().to_json() == text
    assert TrainSettings.from_json(text).to_json() == text


def test_json_holds_every_setting_by_its_name() -> None:
    names = {field.name for field in dataclasses.fields(TrainSettings)}
    newer = {
        "inner_optimizer": "muon",
        "load_balancing_weight": 0.0,
        "muon_momentum": 0.8,
        "model": "a",
        "init_from": "b",
    }
    assert set(json.loads(TrainSettings(**newer).to_json())) == names
    assert set(json.loads(TrainSettings().to_json())) == names - set(newer)


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"preset": "tinny"}, "did you mean 'tiny'"),
        ({"batch_size": 0}, "batch_size is 0"),
        ({"batch_size": True}, "`int`, got `bool`.*batch_size"),
        ({"batch_size": 2.5}, "`int`, got `float`.*batch_size"),
        ({"sequence_length": 1}, "sequence_length"),
        ({"learning_rate": 0.0}, "above 0"),
        ({"learning_rate": math.nan}, "learning_rate is nan"),
        ({"learning_rate": math.inf}, "learning_rate is inf"),
        ({"weight_decay": 10**400}, "out of range.*weight_decay"),
        ({"learning_rate": "fast"}, "`float`, got `str`.*learning_rate"),
        ({"beta2": 1.0}, "beta2"),
        ({"gradient_clip": -1.0}, "gradient_clip"),
        ({"min_learning_rate_ratio": 1.5}, "min_learning_rate_ratio"),
        ({"precision": "fp8"}, "fp32, bf16"),
        ({"inner_optimizer": "lion"}, "adamw, muon"),
        ({"seed": -1}, "seed"),
        ({"tokenizer": ""}, "tokenizer"),
        ({"tokenizer": 3}, "`str`, got `int`.*tokenizer"),
        ({"num_shards": 0}, "num_shards"),
    ],
)
def test_a_bad_value_is_refused_by_name(change: dict[str, Any], named: str) -> None:
    with pytest.raises(UsageError, match=named) as caught:
        TrainSettings.from_mapping(change)
    assert caught.value.reason == Reason.CONFIG_INVALID


def test_a_warm_up_longer_than_the_run_is_a_conflict() -> None:
    with pytest.raises(UsageError, match=r"warmup_steps 50 .* total_global_steps 50") as caught:
        TrainSettings.from_mapping({"warmup_steps": 50, "total_global_steps": 50})
    assert caught.value.reason == Reason.CONFIG_CONFLICT


def test_an_unknown_setting_is_refused_with_the_nearest_name() -> None:
    with pytest.raises(UsageError, match="did you mean learning_rate") as caught:
        TrainSettings.from_json('{"learning_rat": 0.1}')
    assert caught.value.reason == Reason.CONFIG_UNKNOWN_KEY


@pytest.mark.parametrize("text", ["", "[1]", "3", '{"seed": ', "[" * 100_000])
@pytest.mark.usefixtures("without_garbage_collection")
def test_settings_must_be_a_json_object(text: str) -> None:
    with pytest.raises(UsageError) as caught:
        TrainSettings.from_json(text)
    assert caught.value.reason == Reason.CONFIG_INVALID


def test_schedule_warms_up_decays_and_stays() -> None:
    settings = TrainSettings(
        learning_rate=1.0, warmup_steps=9, total_global_steps=109, min_learning_rate_ratio=0.1
    )
    assert learning_rate_at(0, settings) == pytest.approx(0.1)
    assert learning_rate_at(4, settings) == pytest.approx(0.5)
    assert learning_rate_at(9, settings) == pytest.approx(1.0)
    assert learning_rate_at(59, settings) == pytest.approx(0.55)
    assert learning_rate_at(84, settings) == pytest.approx(0.1 + 0.9 * (1 - math.sqrt(0.5)) / 2)
    assert learning_rate_at(109, settings) == pytest.approx(0.1)
    assert learning_rate_at(10_000, settings) == pytest.approx(0.1)


@given(st.floats(0, 2000), st.integers(0, 700))
def test_learning_rate_is_positive_and_at_most_its_peak(step: float, warmup: int) -> None:
    settings = TrainSettings(warmup_steps=warmup, total_global_steps=800)
    assert 0 < learning_rate_at(step, settings) <= settings.learning_rate * (1 + 1e-12)


def test_norms_do_not_decay_and_every_parameter_is_optimized_once() -> None:
    config = preset_config("tiny", vocab_size=256, sequence_length=8)
    model = build_model(config, seed=0)
    optimizer = build_optimizer(model, TrainSettings(weight_decay=0.3))
    decay = {
        id(parameter): group["weight_decay"]
        for group in optimizer.param_groups
        for parameter in group["params"]
    }
    assert len(decay) == len(list(model.parameters()))
    for parameter in model.parameters():
        assert decay[id(parameter)] == (0.3 if parameter.dim() > 1 else 0.0)
    set_learning_rate(optimizer, 0.25)
    assert {group["lr"] for group in optimizer.param_groups} == {0.25}


def train_by(optimizer: torch.optim.Optimizer, model: nn.Module) -> list[torch.Tensor]:
    """Trains a few steps and returns the parameters."""
    inputs = torch.randint(0, 256, (2, 9), generator=torch.Generator().manual_seed(3))
    for _ in range(4):
        optimizer.zero_grad(set_to_none=True)
        token_loss(model, inputs[:, :-1], inputs[:, 1:]).backward()
        optimizer.step()
    return [parameter.detach() for parameter in model.parameters()]


def test_the_optimizer_is_adamw_bit_for_bit() -> None:
    config = preset_config("tiny", vocab_size=256, sequence_length=8)
    settings = TrainSettings(weight_decay=0.3)
    model, other = build_model(config, seed=0), build_model(config, seed=0)
    optimizer = build_optimizer(model, settings)
    named = {
        id(mine): its for mine, its in zip(model.parameters(), other.parameters(), strict=True)
    }
    groups = [
        {"params": [named[id(x)] for x in g["params"]], "weight_decay": g["weight_decay"]}
        for g in optimizer.param_groups
    ]
    betas = (settings.beta1, settings.beta2)
    plain = torch.optim.AdamW(groups, lr=settings.learning_rate, betas=betas, fused=True)
    trained = train_by(optimizer, model)
    assert not all(map(torch.equal, trained, build_model(config, seed=0).parameters()))
    assert all(map(torch.equal, trained, train_by(plain, other)))


_STEP = """
import sys, torch
from learner_client import Learner, OptimizerState
from learner_client.train.optimizer import build_optimizer
from learner_client.train.settings import TrainSettings
from tests.support.learner.published_kit import synchronizer
model = torch.nn.Linear(2, 2)
optimizer = build_optimizer(model, TrainSettings())
options = {"learner_id": "a", "inner_state": OptimizerState(model, optimizer)}
with synchronizer(num_learners=1) as hub, Learner(model, address=hub.address, **options) as learner:
    while learner.global_step < 2:
        optimizer.zero_grad(set_to_none=True)
        model(torch.rand(2)).sum().backward()
        optimizer.step()
        learner.step(num_tokens=1)
        learner.wait_synced(0.05, global_step=2)
assert "torch._dynamo" not in sys.modules
"""


@pytest.mark.release
def test_training_does_not_import_the_compiler() -> None:
    """It takes as long as torch itself, at every start of a learner."""
    subprocess.run([sys.executable, "-c", _STEP], check=True, timeout=120)


@pytest.mark.parametrize(
    ("preset", "low", "high"),
    [
        ("tiny", 0.4e6, 0.6e6),
        ("mini", 1.5e6, 2.5e6),
        ("small", 8e6, 12e6),
        ("medium", 25e6, 35e6),
        ("large", 90e6, 110e6),
    ],
)
def test_presets_have_the_sizes_they_promise(preset: str, low: float, high: float) -> None:
    with torch.device("meta"):
        config = preset_config(preset, vocab_size=256, sequence_length=128)
        model = build_model(config, seed=0) if preset == "tiny" else _meta_model(config)
    assert low <= sum(x.numel() for x in model.parameters()) <= high


def _meta_model(config: ModelConfig) -> torch.nn.Module:
    from learner_client.train.model import Transformer

    return Transformer(config)


def test_tiny_has_tensors_for_23_body_fragments() -> None:
    config = preset_config("tiny", vocab_size=256, sequence_length=8)
    names = [name for name, _ in build_model(config, seed=0).named_parameters()]
    assert len([name for name in names if "embed" not in name]) >= 23


def test_devices_resolve_or_raise_with_a_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert resolve_device("auto") == resolve_device("cpu") == torch.device("cpu")
    for name, reason in [
        ("cuda:0", Reason.DEVICE_UNAVAILABLE),
        ("cuda", Reason.DEVICE_UNAVAILABLE),
        ("gpu", Reason.CONFIG_INVALID),
        ("meta", Reason.CONFIG_INVALID),
    ]:
        with pytest.raises(UsageError) as caught:
            resolve_device(name)
        assert caught.value.reason == reason


def test_learners_spread_over_the_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    assert [resolve_device("auto", index).index for index in range(4)] == [0, 1, 0, 1]
    assert resolve_device("cuda:1", 0) == torch.device("cuda:1")
    with pytest.raises(UsageError, match="sees 2 GPUs") as caught:
        resolve_device("cuda:2")
    assert caught.value.reason == Reason.DEVICE_UNAVAILABLE


def test_bf16_computes_in_bf16_over_fp32_parameters() -> None:
    model = build_model(preset_config("tiny", vocab_size=256, sequence_length=8), seed=0)
    tokens = torch.zeros((1, 8), dtype=torch.int64)
    with compute_precision("bf16", torch.device("cpu")):
        logits = model(tokens)
    assert logits.dtype == torch.bfloat16
    logits.float().sum().backward()
    for parameter in model.parameters():
        assert parameter.dtype == torch.float32
        assert parameter.grad is not None
        assert parameter.grad.dtype == torch.float32
    with compute_precision("fp32", torch.device("cpu")):
        assert model(tokens).dtype == torch.float32


def test_the_schedule_resumes_where_it_was_saved() -> None:
    clock, again = ScheduleClock(0.5, 8.0), ScheduleClock(0.5, 8.0)
    for global_step in (3, 3, 3, 4, 4):
        clock.read(global_step)
    again.load_state_dict(clock.state_dict())
    for global_step in (4, 4, 5):
        assert again.read(global_step) == clock.read(global_step)
    fresh = ScheduleClock(0.5, 8.0)
    fresh.load_state_dict({})
    assert [fresh.read(7), fresh.read(7)] == [7.0, 7.5]

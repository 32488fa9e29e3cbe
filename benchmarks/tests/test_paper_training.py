"""The experiments with trained models: their models and their token budget."""

import math
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch

from benchmarks.paper import fused_step, long_training
from benchmarks.paper.fused_step import FusedTrainee
from benchmarks.paper.long_training import PausedError, train_long
from benchmarks.paper.small_model import VOCAB_SIZE, SmallModel, SmallTrainee, windows_at
from benchmarks.paper.training import (
    MILLION,
    UNTIED_SMALL,
    WIDE,
    Trial,
    setup_for,
    train,
    train_data_parallel,
)
from decoupled_diloco.layout import layout_in
from decoupled_diloco.recipes import FAST, RECIPES
from decoupled_diloco.v1.trace_pb2 import ShardPlace, TraceEntry
from diloco_fleet.replay.host import vector_of
from diloco_fleet.replay.trainer import ShippedTrainer
from learner_client.train.corpus import open_corpus, write_corpus
from learner_client.train.optimizer import build_optimizer
from learner_client.train.settings import TrainSettings
from learner_client.train.tokenizer import build_tokenizer
from synchronizer_server.fragments.merger import Merger

pytestmark = pytest.mark.release

SHORT = Trial(steps=60, batch=64, learning_rate=0.01).with_run(
    num_learners=2, num_fragments=4, sync_interval=4
)


@pytest.fixture(scope="module")
def corpus(tmp_path_factory):
    folder, text = tmp_path_factory.mktemp("text") / "corpus", Path(__file__).parents[2] / "LICENSE"
    write_corpus([str(text)], folder, build_tokenizer("bytes"), sequence_length=16)
    return open_corpus(folder)


def test_the_step_in_numpy_is_that_of_autograd_and_the_shipped_optimizer(corpus):
    settings = TrainSettings(gradient_clip=0.5)
    trainee, reference = SmallTrainee(corpus, settings), SmallModel(settings.seed)
    optimizer, before = build_optimizer(reference, settings), reference.flat.copy()
    for step, size in enumerate((64, 4, 32)):
        windows = windows_at(corpus.train, 100 * np.arange(size) + step)
        trainee.learn(windows, settings.learning_rate)
        optimizer.zero_grad()
        reference(torch.from_numpy(windows)).backward()
        torch.nn.utils.clip_grad_norm_(reference.parameters(), settings.gradient_clip)
        optimizer.step()
    apart = np.linalg.norm(trainee.model.flat - reference.flat)
    assert apart < 1e-3 * np.linalg.norm(reference.flat - before)


@pytest.mark.parametrize(
    ("model", "optimizer"),
    [
        ("micro", "adamw"),
        (WIDE, "adamw"),
        (MILLION, "adamw"),
        ("micro", "muon"),
        (UNTIED_SMALL, "muon"),
    ],
)
def test_the_fused_step_is_that_of_the_shipped_trainer(corpus, model, optimizer, monkeypatch):
    monkeypatch.setattr(torch.Tensor, "bfloat16", torch.Tensor.clone)  # PyTorch's Muon in fp32
    inner = (("beta1", 0.8), ("inner_optimizer", optimizer), ("muon_momentum", 0.6))
    # 19 windows for each learner make a full group of the kernel, and an odd rest.
    trial = replace(SHORT, model=model, inner=inner, batch=608, learning_rate=0.003)
    setup, entry, moves = setup_for(trial.with_run(num_fragments=24), corpus, 40), TraceEntry(), []
    entry.shard.shard, entry.shard.position = 1, 3
    for trainee in (ShippedTrainer(setup)(), FusedTrainee(setup)):
        layout = layout_in(setup.run, trainee.parameters.tensors)
        before = [vector_of(trainee.parameters, layout, x.index) for x in layout.fragments]
        trainee.follow(entry)
        assert [trainee.step(step) for step in range(4)] == [304] * 4
        moves.append([vector_of(trainee.parameters, layout, p) - x for p, x in enumerate(before)])
    for shipped, fused in zip(*moves, strict=True):
        assert (fused - shipped).norm() < 1e-3 * shipped.norm()


@pytest.mark.parametrize("is_native", [True, False], ids=["native", "portable"])
def test_a_step_in_bf16_differs_from_fp32_only_by_rounding(corpus, is_native, monkeypatch):
    def gradient_and_move(precision):
        inner = (("inner_optimizer", "muon"), ("precision", precision))
        trial = replace(SHORT, model=UNTIED_SMALL, inner=inner, batch=608)
        trainee = FusedTrainee(setup_for(trial, corpus, 40))
        before, tokens = trainee.weights.clone(), trainee.next_batch()
        _, gradient = trainee.backward(tokens[:, :-1], tokens[:, 1:])
        trainee.descend(4)
        return torch.tensor(gradient), trainee.weights - before

    exact = gradient_and_move("fp32")
    if not is_native:
        flags = (*fused_step._TARGET_FLAGS, "-U__AMX_BF16__", "-U__AVX512BF16__")
        monkeypatch.setattr(fused_step, "_TARGET_FLAGS", flags)
        monkeypatch.setattr(fused_step, "_compiled", fused_step._compiled.__wrapped__)
    # Muon enlarges the gradient's weak directions, and the rounding errors in them.
    for rounded, wanted, bound in zip(gradient_and_move("bf16"), exact, (0.01, 0.1), strict=True):
        assert 0 < (rounded - wanted).norm() < bound * wanted.norm()


def test_fused_learners_merge_and_recover_like_the_shipped_ones(corpus):
    trial = replace(SHORT, model="micro", steps=40, learning_rate=0.003)
    trial = trial.with_fleet(params=1e6, crash_every=40.0, restart=4.0)
    shipped, fused = (train(replace(trial, is_fused=x), corpus) for x in (False, True))
    assert fused.num_recoveries == shipped.num_recoveries > 0
    assert fused.loss == pytest.approx(shipped.loss, rel=1e-3)


def test_a_shrunken_island_takes_the_same_part_of_a_batch_as_a_shipped_learner(corpus):
    setup = setup_for(replace(SHORT, model="micro", batch=128), corpus, 40)
    for trainee in (ShippedTrainer(setup)(), FusedTrainee(setup)):
        trainee.follow(TraceEntry(shard=ShardPlace(shard=1)))
        trainee.follow(TraceEntry(batch_share=0.7))
        assert [trainee.step(step) // 16 for step in range(5)] == [3, 3, 2, 3, 3]


@pytest.mark.parametrize("is_one_job", [True, False])
def test_a_long_run_that_pauses_ends_like_one_that_does_not(
    corpus, tmp_path, monkeypatch, is_one_job
):
    monkeypatch.setattr(long_training, "NUM_LEGS", 6)
    trial = Trial(
        model=UNTIED_SMALL,
        steps=48,
        batch=128,
        learning_rate=0.003,
        is_fused=True,
        data_parallel=is_one_job,
        lag_s=10.0,
    )
    trial = trial.with_run(recipe=FAST, **RECIPES[FAST] | {"sync_interval": 4, "num_fragments": 4})
    trial = trial.with_run(num_learners=2).with_fleet(
        params=1e6, crash_every=60.0, restart=4.0, mtbi=4e7, slice_chips=150_000
    )
    whole = train(trial, corpus)
    assert is_one_job or (whole.num_recoveries and whole.mean_age)
    for _ in range(5):
        with pytest.raises(PausedError):
            train_long(trial, corpus, tmp_path / "checkpoint", deadline=0)
    resumed = train_long(trial, corpus, tmp_path / "checkpoint", deadline=0)
    assert replace(resumed, cpu_s=0, curve=()) == replace(whole, cpu_s=0, accuracy=None)
    tokens, losses = zip(*resumed.curve, strict=True)
    assert (len(tokens), tokens[-1]) == (6, whole.num_tokens)
    assert losses[0] > losses[-1] == pytest.approx(whole.loss, abs=1e-4)


def test_a_long_run_may_have_fewer_tensors_than_h(corpus, tmp_path):
    trial = replace(SHORT, model=UNTIED_SMALL, is_fused=True)
    trial = trial.with_run(sync_interval=24, num_fragments=24)
    assert train_long(trial, corpus, tmp_path / "checkpoint").loss == train(trial, corpus).loss


def test_a_long_run_refuses_to_repeat_its_data(corpus, tmp_path):
    trial = replace(SHORT, model=UNTIED_SMALL, steps=len(corpus.train) // SHORT.batch + 9)
    with pytest.raises(ValueError, match="would repeat a text"):
        train_long(trial, corpus, tmp_path / "checkpoint")


@pytest.mark.parametrize("model", ["mlp", "transformer"])
def test_a_tape_with_crashes_scavenging_and_failover_trains(corpus, model):
    # The default's momentum needs more than the 18 merges of a fragment that there are.
    trial = replace(SHORT, model=model, steps=120)
    trial = trial.with_run(outer_learning_rate=0.8, outer_momentum=0.4).with_fleet(
        params=1e6, crash_every=60.0, restart=4.0, failover_every=50.0
    )
    trained = train(trial.with_fleet(scavenged=1, day=30.0, night=1000.0), corpus)
    assert trained.num_failovers >= 1
    assert trained.num_recoveries >= 2  # one is the scavenged learner's first
    assert trained.loss < 0.7 * math.log(VOCAB_SIZE)


def test_a_fleet_with_failures_trains_as_many_tokens_as_data_parallel(corpus):
    trained = train(SHORT.with_fleet(mtbi=365 * 86_400, chips=2.4e6, params=1e6), corpus)
    assert trained.goodput is not None
    assert trained.goodput < 0.9
    baseline = train(replace(SHORT, data_parallel=True).with_run(num_learners=8), corpus)
    assert trained.num_tokens == pytest.approx(baseline.num_tokens, rel=0.03)


def test_a_fleet_makes_up_for_the_steps_that_crashes_cost(corpus):
    trained = train(SHORT.with_fleet(params=1e6, crash_every=60.0, restart=30.0), corpus)
    assert trained.goodput < 0.9
    assert trained.num_tokens == pytest.approx(SHORT.steps * SHORT.batch, abs=SHORT.batch)


@pytest.mark.parametrize("is_one_job", [True, False])
def test_fine_tuning_begins_with_the_given_weights(corpus, is_one_job):
    trial = replace(SHORT, model="micro", is_fused=True, data_parallel=True)
    start = train_data_parallel(trial, corpus)[0].state_dict()
    idle = replace(trial, steps=12, learning_rate=1e-9, seed=1, data_parallel=is_one_job)
    assert train(idle, corpus, start).loss == pytest.approx(train(trial, corpus).loss, rel=1e-4)


def test_late_updates_make_pushes_stale(corpus):
    lag_s = 2 * SHORT.run.sync_interval * SHORT.fleet.step
    assert train(SHORT, corpus).mean_age == 0
    assert train(replace(SHORT, lag_s=lag_s), corpus).mean_age > 0.3


@pytest.mark.parametrize(
    ("sites", "lag_s", "sizes"), [(2, 0.0, {2}), (1, 0.0, {4}), (4, 0.0, set()), (2, 8.0, {2})]
)
def test_a_relay_sums_the_pushes_of_its_site_that_have_the_newest_base(corpus, sites, lag_s, sizes):
    trial = replace(SHORT, sites=sites, lag_s=lag_s * SHORT.fleet.step).with_run(num_learners=4)
    with patch.object(Merger, "site_sum", autospec=True, side_effect=Merger.site_sum) as site_sum:
        train(trial, corpus)
    assert {len(call.args[2]) for call in site_sum.call_args_list} == sizes


@pytest.mark.parametrize("change", [{"sites": 2}, {"residual_decay": 0.5}])
def test_relays_and_a_decayed_residual_change_only_the_rounding(corpus, change):
    def gap(codec):
        trial = SHORT.with_run(num_learners=4, codec_up=codec, codec_down=codec)
        return abs(train(replace(trial, **change), corpus).loss - train(trial, corpus).loss)

    assert gap("fp32") < 1e-5 < gap("int2")

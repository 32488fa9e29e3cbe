"""State that is learned without gradients is merged by type or on request, and else warned of."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

from benchmarks.harness.polling import until
from decoupled_diloco.errors import Reason, UsageError
from learner_client import Learner, ModuleParameters, load_published
from learner_client.model import module_buffers
from tests.support.learner.published_kit import bits, synchronizer


def routed_model() -> nn.Module:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 6), nn.Linear(6, 2))
    model[0].register_buffer("load", torch.zeros(4))
    model[0].register_buffer("scratch", torch.zeros(4), persistent=False)
    return model


def train(learner: Learner, change, done=lambda: False, num_tokens=1) -> None:
    give_up = time.monotonic() + 30
    while not (learner.finished or done()):
        assert time.monotonic() < give_up
        change()
        learner.step(num_tokens=num_tokens)
        time.sleep(0.001)


def two_learners(fleet, work, **options) -> list[nn.Module]:
    """Runs ``work(learner, model, index)`` for two learners that have both joined."""
    models, joined = [routed_model(), routed_model()], threading.Barrier(2, timeout=30)

    def learn(index):
        name = f"learner-{index}"
        with Learner(models[index], address=fleet.address, learner_id=name, **options) as learner:
            joined.wait()
            work(learner, models[index], index)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(learn, range(2)))
    return models


def warnings_of(fleet) -> list[str]:
    return [x.reason for x in fleet.wait(fleet.status()).warnings]


def test_each_learner_gets_what_the_other_has_learned_in_mid_run():
    informed = set()

    def work(learner, model, index):
        def change():
            model[0].load[index] = 1.0
            if model[0].load[1 - index] > 0.9:  # It takes four means to get there.
                informed.add(index)

        train(learner, change, lambda: len(informed) == 2)

    with synchronizer(quorum=2) as fleet:
        two_learners(fleet, work, _environ={"DILOCO_MERGED_BUFFERS": "0.load,*.load"})
        assert Reason.STATE_NOT_MERGED not in warnings_of(fleet)


def test_final_model_has_the_mean_on_every_learner_and_in_the_run():
    def work(learner, model, index):
        def change():
            model[0].load.copy_(torch.eye(4)[index])
            if index:  # A step that outlasts the run.
                fleet.wait(until(lambda: fleet.engine.buffers.current.global_step == 17))

        train(learner, change)
        learner.adopt_published()

    with synchronizer(quorum=1, total_global_steps=17) as fleet:
        models = [*two_learners(fleet, work, merged_buffers="*.load"), routed_model()]
        load_published(models[2], fleet.address)
    assert [bits(x.state_dict()) for x in models] == [bits(models[0].state_dict())] * 3
    load = models[0][0].load
    assert load[:2].min() > 0
    assert load.sum() == pytest.approx(1)


@pytest.mark.parametrize("patterns", [[], ["*.load"]])
def test_running_statistics_are_merged_by_their_layers_type(patterns):
    class Subclass(nn.BatchNorm2d):
        pass

    tracked = nn.InstanceNorm1d(2, track_running_stats=True)
    model = nn.Sequential(Subclass(2), tracked, nn.InstanceNorm1d(2), routed_model()[0])
    model.register_buffer("running_mean", torch.zeros(2))
    merged = module_buffers.buffers_of(ModuleParameters(model), patterns).merged
    statistics = [f"{layer}.running_{kind}" for layer in "01" for kind in ("mean", "var")]
    assert list(merged) == statistics + ["3.load"] * len(patterns)


def test_restarted_learner_takes_the_merged_buffers_and_keeps_its_others():
    model, restarted = routed_model(), routed_model()
    for each in (model, restarted):
        each.register_buffer("own", torch.zeros(1))
    options = {"learner_id": "a", "merged_buffers": ["*.load"]}
    with synchronizer(num_learners=1) as fleet:
        with Learner(model, address=fleet.address, **options) as learner:
            saved = learner.state_dict()
            model.own += 1
            train(learner, lambda: model[0].load.fill_(2), lambda: learner.global_step >= 4)
        learner = Learner(restarted, address=fleet.address, **options)
        learner.load_state_dict(saved)
        with learner:
            assert (restarted[0].load.tolist(), restarted.own.item()) == ([2.0] * 4, 0.0)
            restarted[0].load.fill_(7)
            learner.adopt_published()
            assert restarted[0].load.tolist() == [2.0] * 4


def test_unmerged_drift_raises_a_run_warning_with_the_pattern():
    def work(learner, model, index):
        def change():
            model[0].load[index] = 100 + learner.global_step

        train(learner, change, lambda: Reason.STATE_NOT_MERGED in warnings_of(fleet))

    with synchronizer(quorum=2) as fleet:
        two_learners(fleet, work)
        messages = {x.reason: x.message for x in fleet.wait(fleet.status()).warnings}
    assert "*.load" in messages[Reason.STATE_NOT_MERGED]


@pytest.mark.parametrize(
    ("mode", "change", "warns"),
    [("fixed", 0.01, True), ("fixed", 0, False), ("shared", 0.01, False), ("local", 0.01, False)],
)
def test_frozen_parameter_that_changes_outside_the_run_is_warned_of(mode, change, warns, caplog):
    model = routed_model()
    model[1].requires_grad_(False)
    with (
        synchronizer(num_learners=1, num_fragments=2) as fleet,
        Learner(model, address=fleet.address, learner_id="a", frozen_weights=mode) as learner,
    ):
        train(learner, lambda: model[1].weight.data.add_(change), lambda: learner.local_step > 32)
    assert caplog.text.count("STATE_NOT_MERGED: the frozen parameters 1.weight change") >= warns
    assert (Reason.STATE_NOT_MERGED in caplog.text) == warns


@pytest.mark.parametrize(
    ("pattern", "remedy"),
    [("lod", "0.load"), ("*.weight", "frozen_weights"), ("*.scratch", "persistent=True")],
)
@pytest.mark.parametrize("mode", [{"mode": "local"}, {"address": "127.0.0.1:1", "learner_id": "a"}])
def test_pattern_that_matches_no_buffer_is_refused_with_a_remedy(pattern, remedy, mode):
    with pytest.raises(UsageError, match=f"{Reason.CONFIG_INVALID}.*{remedy}"):
        Learner(routed_model(), merged_buffers=["*.load", pattern], **mode)


def test_merged_buffers_come_first_in_a_set_and_must_fit(monkeypatch):
    monkeypatch.setattr(module_buffers, "MAX_PAYLOAD_BYTES", 10_000)
    model = nn.Module()
    for name, size in {"small": 1000, "large": 2000}.items():
        model.register_buffer(name, torch.zeros(size))
    buffers = module_buffers.ModuleBuffers(model)
    assert buffers.read()[1] == ["large"]
    buffers.merge(["large"])
    assert buffers.read()[1] == ["small"]
    with pytest.raises(UsageError, match=Reason.CONFIG_INVALID):
        buffers.merge(["*"])

"""An evaluation is of the model that it names."""

import contextlib
import math
import threading
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, parametrize

from decoupled_diloco.values.curves import MAX_NAMES
from decoupled_diloco.values.endings import TRAINED_VARIABLE
from learner_client import Evaluator, Learner, UsageError, load_published
from learner_client.model.derived import replacing_weights
from synchronizer_server.rpc.access import MAX_BYTES, RULES
from tests.support.learner.published_kit import synchronizer

INPUTS = torch.ones(1, 4)


class Folding(nn.Linear):
    """Copies its weight for inference when it enters evaluation mode."""

    def train(self, mode=True):
        self.folded = None if mode else self.weight.detach().clone()
        return super().train(mode)

    def forward(self, inputs):
        return nn.functional.linear(inputs, self.weight if self.training else self.folded)


def new_model(seed=0):
    torch.manual_seed(seed)
    normed = parametrizations.weight_norm(nn.Linear(4, 4))
    return nn.Sequential(nn.Linear(4, 4), normed, Folding(4, 4)).eval()


def join(fleet, model, **options):
    return Learner(model, address=fleet.address, learner_id="a", automatic="declared", **options)


@contextlib.contextmanager
def seeded_hub(model, **settings):
    with synchronizer(num_learners=1, sync_interval=3, **settings) as fleet:
        with join(fleet, model, frozen_weights="fixed"):
            pass
        yield fleet


@contextlib.contextmanager
def caching():
    with torch.no_grad(), torch.autocast("cpu", torch.bfloat16), parametrize.cached():
        yield


@pytest.mark.parametrize("way", ["evaluator", "load_published", "adopt_published"])
def test_nothing_of_the_earlier_weights_stays_in_use(way):
    with caching():
        expected = new_model()(INPUTS)
    model = new_model()
    with seeded_hub(new_model()) as fleet, contextlib.ExitStack() as stack:
        if way == "adopt_published":
            learner = stack.enter_context(join(fleet, model))
        model.load_state_dict(new_model(1).state_dict())
        with caching():
            assert not model.eval()(INPUTS).equal(expected)
            if way == "evaluator":
                next(iter(stack.enter_context(Evaluator(model, address=fleet.address))))
            elif way == "load_published":
                load_published(model, fleet.address)
            else:
                learner.adopt_published()
            assert model(INPUTS).equal(expected)
    assert not any(module.training for module in model.modules())


def test_mixed_modes_stay_and_a_module_may_refuse_to_train():
    class Teacher(nn.Module):
        def train(self, mode=True):
            assert not mode
            return super().train(mode)

    model = nn.Sequential(Folding(4, 4).eval(), Teacher().eval(), nn.BatchNorm1d(4).eval())
    model[0].dropout = nn.Dropout()
    modes = [module.training for module in model.modules()]
    with replacing_weights(model):
        assert model[0].training
    assert [module.training for module in model.modules()] == modes


@pytest.mark.parametrize(
    ("length", "is_trained", "expected"), [(0, True, [True]), (0, False, []), (9, True, [])]
)
def test_a_run_without_a_length_has_a_final_copy_once_it_is_trained(
    length, is_trained, expected, tmp_path, monkeypatch
):
    monkeypatch.setenv(TRAINED_VARIABLE, str(tmp_path / "trained"))
    stop = threading.Event()
    with (
        seeded_hub(new_model(), total_global_steps=length) as fleet,
        Evaluator(new_model(), address=fleet.address, stop=stop) as evaluator,
    ):
        copies = iter(evaluator)
        assert not next(copies).is_final
        if is_trained:
            (tmp_path / "trained").touch()
        stop.set()
        assert [copy.is_final for copy in copies] == expected


def test_a_run_of_passes_has_a_final_copy_once_its_leader_says_so(monkeypatch):
    monkeypatch.setattr("learner_client.published.following._ASK_S", 0.0)
    with (
        seeded_hub(new_model(), epochs=1) as fleet,
        Evaluator(new_model(), address=fleet.address) as evaluator,
    ):
        copies = iter(evaluator)
        assert not next(copies).is_final
        monkeypatch.setattr("synchronizer_server.leader.status.state_name", lambda _: "complete")
        assert [copy.is_final for copy in copies] == [True]


def on_base(seed, dtype=torch.bfloat16):
    model = new_model(seed)
    model[0].bfloat16().to(dtype).requires_grad_(False)
    return model


def test_an_evaluator_on_another_frozen_base_is_warned_or_on_request_refused(caplog):
    def evaluate(model, **options):
        with Evaluator(model, address=fleet.address, **options) as evaluator:
            next(iter(evaluator))

    with seeded_hub(on_base(0)) as fleet:
        evaluate(on_base(0))
        evaluate(on_base(0, torch.float32))
        evaluate(on_base(1), check_frozen=False)
        assert "frozen" not in caplog.text
        with pytest.raises(UsageError, match=r"LAYOUT_MISMATCH: the frozen .*0\.weight"):
            evaluate(on_base(1), check_frozen=True)
        evaluate(on_base(1))
        assert caplog.text.count("may be another model's") == 1
        evaluate(on_base(1, torch.float32), check_frozen=True)
        assert caplog.text.count("may be another model's") == 2


@pytest.mark.parametrize("max_bytes", [MAX_BYTES, 16 * 1024], ids=["today", "0.7.0"])
def test_one_call_records_any_number_of_the_longest_names(max_bytes, monkeypatch):
    method = "/decoupled_diloco.v1.AdminService/RecordEvaluation"
    assert RULES[method].max_bytes == MAX_BYTES
    monkeypatch.setitem(RULES, method, replace(RULES[method], max_bytes=max_bytes))
    monkeypatch.setattr("synchronizer_server.leader.curves._POINTS_PER_S", math.inf)
    suite = {f"{number:04}".rjust(64, "\N{ROCKET}"): 0.25 for number in range(2100)}
    with seeded_hub(new_model()) as fleet, Evaluator(new_model(), address=fleet.address) as copies:
        copies.peek().record(suite, loss=2.0)
        stored = fleet.store.read_curves().evaluations
    assert set(stored) == {"loss", *list(suite)[: MAX_NAMES - 1]}


def test_names_beyond_the_limit_are_left_out_with_one_warning(caplog):
    suite = {f"a suite/{number}": 0.25 for number in range(MAX_NAMES)}
    with seeded_hub(new_model()) as fleet, Evaluator(new_model(), address=fleet.address) as copies:
        for loss in (2.0, 1.0):
            copies.peek().record(suite, loss=loss)
        stored = fleet.store.read_curves().evaluations
    assert (len(stored), stored["loss"][-1].value) == (MAX_NAMES, 1.0)
    assert caplog.text.count("no room for the names") == 1

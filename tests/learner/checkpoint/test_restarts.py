"""A loop with no code for checkpoints continues exactly where it stopped."""

import contextlib
import logging
from itertools import islice

import numpy as np
import pytest
import torch
from torch.optim import SGD, AdamW
from torch.optim.lr_scheduler import CosineAnnealingLR, ExponentialLR, OneCycleLR
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

from learner_client import (
    OptimizerState,
    TrainingState,
    UsageError,
    load_training_state,
    save_training_state,
)
from tests.support.learner.learner_kit import NAME, alone, descend, flat, make_model, make_settings
from tests.support.messages import log_lines, mentions

FILE = f"{NAME}.safetensors"


class Holder:
    def __init__(self, state=None):
        self.state = state

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


class Counted(list):
    num_reads = 0

    def __getitem__(self, index):
        self.num_reads += 1
        return super().__getitem__(index)


def script(folder, num_steps, *, steps_scheduler=False, **loading):
    """Trains with dropout, a shuffled loader, a schedule and averaged weights."""
    model = make_model().append(torch.nn.Dropout())
    optimizer, average = AdamW(model.parameters(), 0.1), AveragedModel(model)
    decay = ExponentialLR(optimizer, 0.9)
    with alone(
        model,
        optimizer,
        checkpoints=folder,
        scheduler=None if steps_scheduler else decay,
        stateful={"average": average} | ({"decay": decay} if steps_scheduler else {}),
    ) as learner:
        loader = DataLoader(range(16), 4, shuffle=True, **loading)
        for batch in islice(learner.batches(loader), num_steps):
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
            average.update_parameters(model)
            if steps_scheduler:
                decay.step()
    return torch.cat([flat(model), flat(average)])


@contextlib.contextmanager
def started(folder, model=None, **options):
    model = model or make_model()
    optimizer = AdamW(model.parameters())
    with alone(model, optimizer, checkpoints=folder, **options) as learner:
        yield learner, lambda: descend(model, optimizer)


@pytest.mark.each_value
@pytest.mark.parametrize("scheme", ["", "file://"])
@pytest.mark.parametrize("steps_scheduler", [False, True])
def test_restarts_change_no_bit(tmp_path, scheme, steps_scheduler):
    for num_steps in (3, 1, 0, 7):
        result = script(f"{scheme}{tmp_path}/parts", num_steps, steps_scheduler=steps_scheduler)
    assert torch.equal(result, script(tmp_path / "whole", 11, steps_scheduler=steps_scheduler))


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_persistent_workers_that_prefetch_lose_no_batch(tmp_path):
    workers = {"num_workers": 1, "persistent_workers": True}
    for num_steps in (5, 6):
        result = script(tmp_path / "parts", num_steps, **workers)
    assert torch.equal(result, script(tmp_path / "whole", 11, **workers))


def test_an_unseeded_loader_skips_by_index_and_repeats_no_sample():
    seen = []
    for start in (0, 50):
        data = Counted(range(1000))
        with alone(make_model()) as learner, torch.random.fork_rng():
            torch.manual_seed(2**50 + start)  # PyTorch draws such a seed for each process.
            loader = DataLoader(data, 10, shuffle=True)
            seen += islice(learner.batches(loader, start=start, shuffle_seed=learner.shard), 50)
        assert data.num_reads == 500
    order = torch.cat(seen).tolist()
    assert order != sorted(order) == list(range(1000))


def test_a_loader_with_state_is_restored_instead_of_skipped(tmp_path):
    class Stream(Holder):
        def __iter__(self):
            while True:
                self.state = {"next": self.state["next"] + 1}
                yield self.state["next"]

    for expected in (1, 2):
        with started(tmp_path) as (learner, step):
            assert next(learner.batches(Stream({"next": 0}))) == expected
            step()


@pytest.mark.parametrize(("error", "kept"), [(KeyboardInterrupt, 1), (SystemExit, 1), (OSError, 0)])
def test_a_stop_writes_a_checkpoint_and_an_error_does_not(tmp_path, error, kept):
    with contextlib.suppress(error), started(tmp_path) as (_, step):
        step()
        raise error
    with started(tmp_path) as (learner, _):
        assert learner.local_step == kept


def test_master_weights_outside_the_optimizer_are_restored(tmp_path):
    def run(num_steps):
        model = make_model(dtype=torch.bfloat16)
        masters = {p: p.detach().float() for p in model.parameters()}
        optimizer = SGD(masters.values(), 1e-4)
        with alone(model, optimizer, checkpoints=tmp_path, weight_copies=masters):
            for _ in range(num_steps):
                for master in masters.values():
                    master.grad = torch.ones_like(master)
                optimizer.step()
        return list(masters.values())

    torch.testing.assert_close(run(2), run(0), rtol=0, atol=0)


def test_values_that_training_changed_in_a_group_return_but_options_may_change(tmp_path):
    for decay, count in ((0.1, 0), (0.2, 1)):
        model = make_model()
        optimizer = AdamW([{"params": model.parameters(), "k": 0}], decay, weight_decay=decay)
        with alone(model, optimizer, checkpoints=tmp_path):
            [group] = optimizer.param_groups
            assert (group["lr"], group["weight_decay"], group["k"]) == (decay, decay, count)
            group["k"] += 1
            descend(model, optimizer)


def test_fixed_weights_are_not_saved(tmp_path):
    for local_step in (0, 1):
        model = make_model()
        model[1].requires_grad_(False)
        options = {"settings": make_settings(num_fragments=2), "frozen_weights": "fixed"}
        with started(tmp_path, model, **options) as (learner, step):
            assert learner.local_step == local_step
            step()
    assert "1.weight" not in load_training_state(tmp_path / FILE).model


def test_buffers_that_are_sparse_or_grow_cost_no_other_state(tmp_path):
    for local_step in (0, 1):
        model = make_model()
        model.register_buffer("graph", torch.eye(3).to_sparse())
        model.register_buffer("cache", torch.zeros(0))
        model.register_buffer("count", torch.zeros(()))
        with started(tmp_path, model) as (learner, step):
            assert learner.local_step == model.count == local_step
            model.cache, model.count = torch.ones(5), model.count + 1
            step()


def test_an_object_that_cannot_be_saved_costs_no_other_state(tmp_path, caplog):
    stateful = {"bad": Holder({"x": object()}), "good": Holder({"x": np.arange(3)})}
    with started(tmp_path, stateful=stateful) as (_, step):
        step()
    assert mentions(caplog.text, "CHECKPOINT_FAILED", "bad")
    with started(tmp_path, stateful={"bad": Holder(), "good": (good := Holder())}) as (learner, _):
        assert (learner.local_step, good.state["x"].tolist()) == (1, [0, 1, 2])


@pytest.mark.parametrize("reason", ["CORRUPT", "LAYOUT_MISMATCH"])
def test_an_unusable_checkpoint_changes_nothing(tmp_path, caplog, reason):
    with started(tmp_path) as (_, step):
        step()
    model = make_model(1)
    if reason == "CORRUPT":
        (tmp_path / FILE).write_bytes((tmp_path / FILE).read_bytes()[:-2])
    else:
        model[3] = torch.nn.Linear(12, 15)
    before = flat(model)
    with started(tmp_path, model) as (learner, _):
        assert learner.local_step == 0
    assert torch.equal(flat(model), before)
    assert log_lines(caplog, logging.WARNING, "checkpoint", reason)
    assert ("CHECKPOINT_FAILED" in caplog.text) == (reason == "CORRUPT")


@pytest.mark.parametrize(("num_own_steps", "expected"), [(1, 2), (3, 3)])
def test_the_longer_trained_of_the_script_s_state_and_the_checkpoint_wins(
    tmp_path, num_own_steps, expected
):
    script(tmp_path, 2)
    model = make_model()
    optimizer = AdamW(model.parameters())
    for _ in range(num_own_steps):
        descend(model, optimizer)
    with alone(model, optimizer, checkpoints=tmp_path):
        assert optimizer.state[model[0].weight]["step"] == expected


def test_resume_from_uses_a_captured_state_once_and_hands_over_its_integers(tmp_path):
    model = make_model()
    inner = OptimizerState(model, AdamW(model.parameters()))
    with alone(model) as learner:
        save_training_state(tmp_path / FILE, TrainingState.capture(model, inner, learner, {"n": 3}))
    for source in (f"file://{tmp_path}", tmp_path, tmp_path / FILE):
        for expected in ({"n": 3}, None):
            with started(None, resume_from=source, stateful={"data": (data := Holder())}):
                assert data.state == expected
        (tmp_path / f"{FILE}.used").unlink(missing_ok=True)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("has_optimizer", "options", "message"),
    [
        (False, {"checkpoints": "folder"}, "pass the optimizer"),
        (False, {"stateful": {"x": Holder()}}, "pass the optimizer"),
        (True, {"stateful": [Holder()]}, "stateful must map"),
        (True, {"stateful": {"x": 3}}, "stateful must map"),
        (True, {"checkpoint_every_s": -1}, "checkpoint_every_s"),
        (True, {"checkpoints": "nowhere://bucket"}, "unknown scheme"),
    ],
)
def test_bad_arguments_are_refused(has_optimizer, options, message):
    model = make_model()
    with pytest.raises(UsageError, match=message):
        alone(model, AdamW(model.parameters()) if has_optimizer else None, **options)


def test_momentum_that_a_schedule_cycles_continues(tmp_path):
    def run(folder, num_steps):
        model = make_model()
        optimizer = AdamW(model.parameters())
        cycle = OneCycleLR(optimizer, 0.1, total_steps=20)
        with alone(model, optimizer, checkpoints=folder, stateful={"cycle": cycle}):
            for _ in range(num_steps):
                descend(model, optimizer)
                cycle.step()
        return flat(model)

    run(tmp_path / "parts", 3)
    assert torch.equal(run(tmp_path / "parts", 3), run(tmp_path / "whole", 6))


def test_a_scheduler_keeps_its_position_and_takes_its_options_from_the_script(tmp_path):
    class Own(Holder):
        def __init__(self, optimizer, peak):
            self.optimizer, self.state = optimizer, {"peak": peak, "step": 0}

    for length, peak, position in ((20, 0.1, 0), (200, 0.01, 1)):
        model = make_model()
        optimizer = AdamW(model.parameters())
        cosine, own = CosineAnnealingLR(optimizer, length), Own(optimizer, peak)
        with alone(model, optimizer, checkpoints=tmp_path, stateful={"a": cosine, "b": own}):
            assert (cosine.T_max, cosine.last_epoch) == (length, position)
            assert own.state == {"peak": peak, "step": position}
            descend(model, optimizer)
            cosine.step()
            own.state["step"] += 1


@pytest.mark.parametrize("is_named", [False, True])
def test_an_optimizer_with_its_own_state_dict_is_to_be_named(tmp_path, caplog, is_named):
    class Counting(AdamW):
        def state_dict(self):
            return super().state_dict() | {"count": 1}

    optimizer = Counting((model := make_model()).parameters())
    with alone(
        model, optimizer, checkpoints=tmp_path, stateful={"o": optimizer} if is_named else {}
    ):
        descend(model, optimizer)
    assert mentions(caplog.text, "Counting", "stateful") != is_named

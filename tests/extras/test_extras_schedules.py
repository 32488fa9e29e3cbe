"""Under both callbacks the learning rate follows the fleet's progress, and ends with the run."""

import itertools
import math

import pytest
import torch
import transformers
from accelerate.scheduler import AcceleratedScheduler
from torch.optim import lr_scheduler

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import UsageError
from learner_client import Learner
from learner_client.integrations import huggingface, lightning, lightning_loop
from learner_client.integrations.schedule import FleetSchedule, Span, span_of
from learner_client.integrations.tokens import count_declared
from tests.extras.trainers import QUIET, Module, Padded, hf_trainer, local, pl_trainer
from tests.support.run_settings import paper_settings

pytestmark = QUIET

FAR = 10**9
"""A limit that no run reaches."""


def hf_rates(folder, diloco, after_step=lambda state: None, **arguments) -> list[float]:
    """The rate of every step, as a share of the peak."""
    trainer = hf_trainer(folder, diloco, after_step, learning_rate=1e-3, **arguments)
    with diloco:
        trainer.train()
    return [x["learning_rate"] / 1e-3 for x in trainer.state.log_history if "learning_rate" in x]


def pl_rates(diloco, make, interval="step", **arguments) -> list[float]:
    rates = []

    class Scheduled(Module):
        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 1e-3)
            optimizer.register_step_pre_hook(
                lambda *_: rates.append(optimizer.param_groups[0]["lr"] / 1e-3)
            )
            return [optimizer], [{"scheduler": make(optimizer), "interval": interval}]

    pl_trainer(diloco, **arguments).fit(Scheduled(diloco))
    return rates


def cosine(num_steps: int) -> list[float]:
    return [(1 + math.cos(math.pi * step / num_steps)) / 2 for step in range(num_steps)]


def sgd() -> torch.optim.SGD:
    return torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], 1.0)


@pytest.mark.parametrize("max_steps", [20, 1000, FAR])
@pytest.mark.parametrize("warmup", [4, 0.2], ids=["steps", "share"])
def test_hugging_face_schedule_spans_the_run_whatever_max_steps(
    max_steps, warmup, tmp_path, caplog
):
    rates = hf_rates(tmp_path, local(huggingface, 20), max_steps=max_steps, warmup_steps=warmup)
    expected = [0, 0.25, 0.5, 0.75] + [1 - step / 16 for step in range(16)]
    assert rates == pytest.approx(expected, abs=2e-3)
    assert not caplog.records


def test_hugging_face_keeps_the_final_decay_of_warmup_stable_decay(tmp_path):
    kind = {"num_decay_steps": 4, "decay_type": "linear"}
    rates = hf_rates(
        tmp_path,
        local(huggingface, 12),
        warmup_steps=2,
        lr_scheduler_type="warmup_stable_decay",
        lr_scheduler_kwargs=kind,
    )
    assert rates == pytest.approx([0, 0.5] + [1] * 7 + [0.75, 0.5, 0.25])


def test_schedule_without_an_end_is_not_stretched(tmp_path):
    rates = hf_rates(
        tmp_path, local(huggingface, 6), warmup_steps=1, lr_scheduler_type="inverse_sqrt"
    )
    assert rates == pytest.approx([0] + [step**-0.5 for step in range(1, 6)])


@pytest.mark.parametrize(("total", "options"), [(0, {}), (100, {"stretch_schedule": False})])
def test_schedule_keeps_its_length_in_an_endless_run_or_on_request(total, options, tmp_path):
    rates = hf_rates(tmp_path, local(huggingface, total, **options), max_steps=4)
    assert rates == pytest.approx([1, 0.75, 0.5, 0.25])


def test_trainer_whose_limit_comes_first_ends_its_schedule_there_and_warns(tmp_path, caplog):
    rates = hf_rates(tmp_path, local(huggingface, 20), max_steps=10)
    assert rates == pytest.approx([1 - step / 10 for step in range(10)])
    assert "stops after 10 steps and the run takes about 20" in caplog.text


def test_fast_learner_waits_at_the_next_global_step(serve, tmp_path):
    run = serve(num_learners=2, quorum=2, total_global_steps=5)  # 2 inner steps per round; no round
    diloco = huggingface.DilocoCallback(address=run.address, learner_id="a")
    assert hf_rates(tmp_path, diloco, max_steps=10) == pytest.approx([1, 0.9] + [0.8] * 8)


def test_slow_late_and_restarted_learner_has_the_rate_of_the_fleet(serve, tmp_path):
    run = serve(num_learners=2, startup_wait_s=0.1, total_global_steps=100)
    diloco = huggingface.DilocoCallback(address=run.address, learner_id="a", recover="params")
    with Learner(Padded(), address=run.address, learner_id="b") as peer:

        def run_ahead(num_rounds):
            goal = peer.global_step + num_rounds
            wait_for(lambda: peer.step(num_tokens=1) or peer.global_step >= goal)

        for is_restarted in (False, True):
            run_ahead(10)
            seen = []

            class Rates(transformers.TrainerCallback):
                def on_step_begin(self, *_, optimizer, seen=seen, **__):
                    seen.append((diloco.learner.global_step, optimizer.param_groups[0]["lr"]))
                    run_ahead(5)

                def on_step_end(self, args, state, control, **_):
                    control.should_training_stop = control.should_save = state.global_step % 3 == 0

            trainer = hf_trainer(tmp_path, diloco, learning_rate=1.0)
            trainer.add_callback(Rates)
            trainer.train(resume_from_checkpoint=is_restarted)
            assert len(seen) == 3
            assert seen[0][0] >= 10
            assert seen[2][0] >= seen[0][0] + 5
            for global_step, rate in seen:
                assert rate == pytest.approx(1 - global_step / 100, abs=0.011)
            assert type(trainer.lr_scheduler) is lr_scheduler.LambdaLR


@pytest.mark.parametrize(
    ("make", "arguments"),
    [
        (lambda x: lr_scheduler.CosineAnnealingLR(x, FAR), {}),
        (lambda x: lr_scheduler.CosineAnnealingLR(x, 100), {"max_steps": FAR}),
        (lambda x: lr_scheduler.CosineAnnealingLR(x, 10), {"interval": "epoch"}),
        (
            lambda x: lr_scheduler.LambdaLR(x, lambda t: (1 + math.cos(math.pi * t / FAR)) / 2),
            {"max_steps": FAR},
        ),
    ],
    ids=["long", "short", "by epoch", "function of max_steps"],
)
def test_lightning_schedule_spans_the_run(make, arguments):
    assert pl_rates(local(lightning, 10), make, **arguments) == pytest.approx(cosine(10), abs=1e-6)


def with_total_tokens(integration, num_steps, train):
    """Trains a run of global steps, and then one of as many tokens. Returns the rates of both."""
    in_steps = local(integration, num_steps)
    expected = train(in_steps)
    total = in_steps.learner._root.exchange.run_progress.num_tokens
    run = paper_settings(num_learners=1, num_fragments=4, sync_interval=4, total_tokens=total)
    return train(integration.DilocoCallback(learner_id="a", mode="local", settings=run)), expected


def test_hugging_face_schedule_spans_total_tokens(tmp_path):
    rates, expected = with_total_tokens(
        huggingface, 20, lambda x: hf_rates(tmp_path, x, max_steps=FAR, warmup_steps=4)
    )
    assert rates == pytest.approx(expected, abs=1e-6)


@pytest.mark.parametrize(("length", "interval"), [(FAR, "step"), (7, "epoch")])
def test_lightning_schedule_spans_total_tokens(length, interval):
    def train(diloco):
        return pl_rates(diloco, lambda x: lr_scheduler.CosineAnnealingLR(x, length), interval)

    rates, expected = with_total_tokens(lightning, 10, train)
    assert rates == pytest.approx(expected, abs=1e-6)


def test_lightning_keeps_the_warmup_of_a_sequence():
    def make(optimizer):
        warmup = lr_scheduler.LinearLR(optimizer, 0.5, total_iters=2)
        decay = lr_scheduler.CosineAnnealingLR(optimizer, FAR)
        return lr_scheduler.SequentialLR(optimizer, [warmup, decay], [2])

    assert pl_rates(local(lightning, 12), make) == pytest.approx([0.5, 0.75, *cosine(10)], abs=1e-6)


@pytest.mark.parametrize("run_length", [0, 50])
@pytest.mark.parametrize(
    "make",
    [
        lambda x: lr_scheduler.OneCycleLR(x, 1.0, total_steps=20),
        lambda x: lr_scheduler.CosineAnnealingLR(x, 20),
        lambda x: transformers.get_cosine_schedule_with_warmup(x, 2, 20),
    ],
    ids=["one cycle", "cosine", "cosine of transformers"],
)
def test_rate_stays_final_beyond_the_end(make, run_length):
    scheduler = make(sgd())
    schedule = FleetSchedule(scheduler, span_of(scheduler), run_length)
    for progress in (50, 61, 1000):
        schedule.follow(progress)
        scheduler.step()
        assert scheduler.optimizer.param_groups[0]["lr"] < 1e-5


def test_warmup_longer_than_the_run_takes_a_tenth_of_it():
    scheduler = transformers.get_linear_schedule_with_warmup(sgd(), 2000, FAR)
    schedule, rates = FleetSchedule(scheduler, span_of(scheduler), 100), []
    for progress in (5, 10, 55, 100):
        schedule.follow(progress)
        rates += scheduler.get_last_lr()
    assert rates == pytest.approx([0.5, 1, 0.5, 0])


@pytest.mark.parametrize(
    ("factor", "span"),
    [
        (lambda t: min(t / 30, (10**6 - t) / (10**6 - 30)), Span(10**6 - 1, 30)),
        (lambda t: max(1 - t / 1000, 0), None),
        (lambda t: (1 + t) ** -0.5, None),
        (lambda t: 0.999**t, None),
        (lambda t: min(t / 30, 1), None),
    ],
    ids=["for the limit", "shorter", "inverse square root", "exponential", "warm-up alone"],
)
def test_function_is_stretched_only_where_it_decays_up_to_the_limit(factor, span):
    assert span_of(lr_scheduler.LambdaLR(sgd(), factor), 10**6) == span


def test_jump_gives_the_rates_of_single_steps():
    def make():
        optimizer = sgd()
        parts = [
            lr_scheduler.LinearLR(optimizer, 0.1, total_iters=300),
            lr_scheduler.ConstantLR(optimizer, 1.0),
            lr_scheduler.PolynomialLR(optimizer, 400, 2.0),
        ]
        return lr_scheduler.SequentialLR(optimizer, parts, [300, 600])

    jumped, stepped = make(), make()
    schedule = FleetSchedule(jumped, span_of(jumped), 0)
    stepped.optimizer.step()
    for before, step in itertools.pairwise([0, 150, 160, 590, 610, 800, 801]):
        schedule.follow(step)
        for _ in range(step - before):
            stepped.step()
        assert jumped.get_last_lr() == pytest.approx(stepped.get_last_lr())


@pytest.mark.parametrize(
    ("options", "is_stretched", "warning"),
    [
        ({}, True, "stretch_schedule=True"),
        ({"stretch_schedule": False}, False, ""),
        ({"stretch_schedule": True}, True, ""),
    ],
)
def test_a_function_is_stretched_by_a_guess_or_a_declaration(
    options, is_stretched, warning, caplog
):
    def make(optimizer):
        return lr_scheduler.LambdaLR(optimizer, lambda t: 1 - t / FAR)

    rates = pl_rates(local(lightning, 4, **options), make, max_steps=FAR)
    assert rates == pytest.approx([1, 0.75, 0.5, 0.25] if is_stretched else [1] * 4)
    assert warning in caplog.text
    assert ("SCHEDULE_NOT_FITTED" in caplog.text) == bool(warning)


def test_the_length_of_a_hugging_face_schedule_is_no_guess(tmp_path, caplog):
    rates = hf_rates(tmp_path, local(huggingface, 4), max_steps=FAR)
    assert rates == pytest.approx([1, 0.75, 0.5, 0.25])
    assert "SCHEDULE_NOT_FITTED" not in caplog.text


def test_a_scheduler_that_accelerate_has_prepared_follows_the_run():
    model = Padded()
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    prepared = AcceleratedScheduler(lr_scheduler.CosineAnnealingLR(optimizer, 100), optimizer)
    run = paper_settings(num_learners=1, num_fragments=4, sync_interval=4, total_tokens=4)
    rates = []
    options = {"mode": "local", "settings": run, "tokens_per_step": 1, "scheduler": prepared}
    with Learner(model, optimizer, **options) as learner:
        while not learner.finished:
            rates += prepared.get_last_lr()
            optimizer.step()
    assert rates == pytest.approx(cosine(4))


def fit_tokens(declared: str) -> int:
    """Returns the steps of a run of 24 tokens. Each has 6 samples."""
    run = paper_settings(num_learners=1, num_fragments=4, sync_interval=4, total_tokens=24)
    environ = {"DILOCO_TOKENS_PER_SAMPLE": declared}
    diloco = lightning.DilocoCallback(learner_id="a", mode="local", settings=run, _environ=environ)
    return len(pl_rates(diloco, lambda x: lr_scheduler.ConstantLR(x, 1.0)))


@pytest.mark.parametrize(("declared", "num_steps"), [("", 1), ("1", 4), ("2", 2)])
def test_lightning_counts_token_ids_unless_tokens_are_declared(declared, num_steps):
    assert fit_tokens(declared) == num_steps


def test_lightning_counts_the_tokens_under_a_key_of_the_batch():
    batch = {"input_ids": torch.zeros(2, 5), "labels": torch.zeros(2)}
    assert count_declared("input_ids", len, batch) == 10
    with pytest.raises(UsageError, match="among input_ids, labels"):
        count_declared("ids", len, batch)


def test_lightning_without_a_private_name_still_trains_and_follows_the_run(monkeypatch, caplog):
    monkeypatch.setattr(lightning_loop, "_NAMES", (*lightning_loop._NAMES, "fit_loop._renamed"))
    rates = pl_rates(local(lightning, 4), lambda x: lr_scheduler.CosineAnnealingLR(x, FAR))
    assert rates == pytest.approx(cosine(4), abs=1e-6)
    assert "FEATURE_DISABLED: this version of lightning lacks fit_loop._renamed" in caplog.text

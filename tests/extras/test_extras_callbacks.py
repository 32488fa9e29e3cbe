"""Trainers count their tokens, resume in phase with the fleet, and always leave cleanly."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import datasets
import lightning.pytorch as pl
import pytest
import torch
from accelerate.data_loader import prepare_data_loader
from safetensors.torch import load_file
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from benchmarks.harness.polling import wait_for
from decoupled_diloco.values.data_sources import UNNAMED
from examples.common import SAMPLES, train_step
from learner_client import Learner, OptimizerState, UsageError
from learner_client.integrations import huggingface, lightning
from learner_client.integrations.loading import ShardedStream
from learner_client.sync.state_manager import StateManager
from tests.extras.running import assert_same, python
from tests.extras.trainers import QUIET, Module, Padded, hf_trainer, local, pl_trainer
from tests.support.tiers import for_release

pytestmark = QUIET

UNMERGED = {"num_learners": 2, "quorum": 2, "total_global_steps": 10**6}
"""Nothing is merged, so the published copy stays the seed. With a length, no trainer waits."""


def fail(_):
    raise ZeroDivisionError


def complete(run, model) -> None:
    """Makes all global steps of a run."""
    with Learner(model, address=run.address, learner_id="a") as learner:
        wait_for(lambda: learner.step(num_tokens=1) or learner.finished)


def copy_of(model) -> dict[str, torch.Tensor]:
    return {name: x.clone() for name, x in model.state_dict().items()}


def first_step_count(optimizer) -> int:
    return int(next(iter(optimizer.state.values()))["step"])


def test_hugging_face_counts_steps_without_padding_and_resumes(serve, tmp_path):
    run = serve(**UNMERGED)
    diloco = huggingface.DilocoCallback(address=run.address, learner_id="a")
    with pytest.raises(UsageError, match="has not joined yet"):
        _ = diloco.learner

    def received(state):
        wait_for(lambda: run.row().local_step == state.global_step)

    trainer = hf_trainer(tmp_path, diloco, received, max_steps=4)
    seed = copy_of(trainer.model)
    trainer.train()
    assert run.left().tokens_processed == 4 * 3 * 2 * 5
    assert_same(trainer.model.state_dict(), seed)
    assert trainer.state.log_history[0]["diloco/online"] == 1

    trainer = hf_trainer(tmp_path, diloco, received, max_steps=6)
    trainer.train(resume_from_checkpoint=True)
    assert run.left().tokens_processed == 6 * 3 * 2 * 5
    assert first_step_count(trainer.optimizer) == 6

    with pytest.raises(ZeroDivisionError), diloco:
        hf_trainer(tmp_path, diloco, fail).train()
    run.left()


@pytest.mark.parametrize(
    ("mask", "row_tokens"),
    [
        pytest.param(torch.tensor([1, 1, 2, 2, 2, 3, 3, 0]), 7, id="documents"),
        pytest.param(torch.ones(1, 8, 8, dtype=torch.bool).tril(), 8, id="pairs"),
        pytest.param(torch.full((1, 8, 8), torch.finfo().min).triu(1), 8, id="additive"),
    ],
)
def test_hugging_face_counts_each_packed_token_once(mask, row_tokens, serve, tmp_path):
    run = serve(**UNMERGED)

    def received(state):
        wait_for(lambda: run.row().local_step == state.global_step)

    with huggingface.DilocoCallback(address=run.address, learner_id="a") as diloco:
        trainer = hf_trainer(tmp_path, diloco, received, max_steps=2, save_strategy="no")
        trainer.train_dataset = [x | {"attention_mask": mask} for x in trainer.train_dataset]
        trainer.train()
    assert run.left().tokens_processed == 2 * 3 * 2 * row_tokens


def test_hugging_face_saves_when_drained_and_a_latecomer_is_in_phase(serve, tmp_path):
    run = serve(num_learners=2, startup_wait_s=0.1, total_global_steps=10**6)
    first = huggingface.DilocoCallback(address=run.address, learner_id="a")

    def drain(_):
        if first.learner.global_step >= 5:
            run.operator.drain("a", "test")

    trainer = hf_trainer(tmp_path / "a", first, drain)
    trainer.train()
    assert (tmp_path / "a" / f"checkpoint-{trainer.state.global_step}").is_dir()
    late = huggingface.DilocoCallback(address=run.address, learner_id="b")
    trainer = hf_trainer(tmp_path / "b", late, max_steps=1)
    trainer.train()
    assert 2 * 5 <= late.fleet_steps - 1 <= 2 * late.learner.global_step  # H / P


@pytest.mark.parametrize("last_step", [3, 8], ids=["within an epoch", "at its end"])
def test_hugging_face_saves_when_drained_between_two_steps(serve, tmp_path, last_step):
    run = serve(total_global_steps=10**6)
    diloco = huggingface.DilocoCallback(address=run.address, learner_id="a")

    def drain(state):
        if state.global_step == last_step:
            run.operator.drain("a", "test")
            wait_for(lambda: diloco.learner.status.state == "draining")

    trainer = hf_trainer(tmp_path, diloco, drain)
    trainer.train()
    assert trainer.state.global_step <= last_step + 1
    assert (tmp_path / f"checkpoint-{trainer.state.global_step}").is_dir()


def test_lightning_counts_accumulated_batches_of_leases_and_resumes(serve, tmp_path):
    run = serve(data_mode="leases", data_length=len(SAMPLES))
    diloco = lightning.DilocoCallback(address=run.address, learner_id="a", count_tokens=torch.numel)

    def received(trainer):
        wait_for(lambda: run.row().local_step == trainer.global_step)

    module, trainer = Module(diloco), pl_trainer(diloco, received, max_steps=4)
    trainer.fit(module)
    row = run.left()
    assert row.tokens_processed == 4 * 3 * SAMPLES[:2].numel()
    assert row.loss == pytest.approx(sum(module.losses[-3:]) / 3, rel=1e-5)
    assert diloco.learner.data.progress.places[UNNAMED][1] == 4 * 3 * 2, (
        "not what was fetched ahead"
    )

    trainer.save_checkpoint(tmp_path / "last.ckpt")
    trainer = pl_trainer(diloco, received, max_steps=6)
    trainer.fit(Module(diloco), ckpt_path=tmp_path / "last.ckpt")
    assert run.left().local_step == first_step_count(trainer.optimizers[0]) == 6

    with pytest.raises(ZeroDivisionError):
        pl_trainer(diloco, fail).fit(Module(diloco))
    run.left()


def test_lightning_ends_with_the_published_copy_and_a_latecomer_is_in_phase(serve):
    run = serve(total_global_steps=8)
    diloco = lightning.DilocoCallback(address=run.address, learner_id="a")
    module, published = Module(diloco), Module(None)
    pl_trainer(diloco).fit(module)
    with Learner(published, address=run.address, learner_id="a"):
        assert_same(module.state_dict(), published.state_dict())
    trainer = pl_trainer(diloco)
    trainer.fit(Module(diloco))
    assert trainer.optimizers[0].param_groups[0]["lr"] == pytest.approx(1e-3 * 0.999 ** (2 * 8))


def test_setups_that_would_merge_wrongly_are_refused(serve, tmp_path):
    run = serve(data_mode="leases", data_length=48)
    diloco = huggingface.DilocoCallback(address=run.address, learner_id="a")
    trainer = hf_trainer(tmp_path, diloco)
    trainer.args.fsdp, trainer.args.fsdp_config = True, {"xla": True}
    with pytest.raises(UsageError, match="FSDP1"):
        diloco.on_train_begin(trainer.args, trainer.state, trainer.control)
    diloco = lightning.DilocoCallback(address=run.address, learner_id="a")
    trainer = pl_trainer(diloco)
    trainer._accelerator_connector.strategy = pl.strategies.FSDPStrategy()
    with pytest.raises(UsageError, match="FSDPStrategy"):
        diloco.setup(trainer, Module(diloco), "fit")


@pytest.mark.parametrize("num_ranks", [1, 2])
def test_a_stream_is_not_skipped_twice_however_its_ranks_get_their_batches(num_ranks, tmp_path):
    diloco = local(huggingface, 4)
    trainer = hf_trainer(tmp_path, diloco)
    trainer.state.global_step = 1
    rows = datasets.Dataset.from_dict({"input_ids": [[1]]}).to_iterable_dataset()
    loader = prepare_data_loader(
        DataLoader(ShardedStream(rows, diloco, samples_per_step=1)),
        num_processes=num_ranks,
        process_index=0,
        dispatch_batches=False,
    )
    with pytest.raises(UsageError, match="ignore_data_skip"):
        diloco.on_train_begin(trainer.args, trainer.state, trainer.control, train_dataloader=loader)


def test_hugging_face_evaluates_the_last_model_of_a_run_before_it_loads_the_best(tmp_path):
    every = {"eval_strategy": "steps", "eval_steps": 4, "save_steps": 4}
    trainer = hf_trainer(tmp_path, local(huggingface, 6), load_best_model_at_end=True, **every)
    trainer.train()
    assert [x["step"] for x in trainer.state.log_history if "eval_loss" in x] == [4, 6]
    assert trainer.state.best_global_step == 6


def test_hugging_face_ends_with_the_published_copy_where_it_has_no_best(serve, tmp_path):
    run = serve(**UNMERGED)
    diloco = huggingface.DilocoCallback(address=run.address, learner_id="a")

    def stop(_):
        trainer.control.should_training_stop = True

    trainer = hf_trainer(
        tmp_path, diloco, stop, load_best_model_at_end=True, eval_strategy="steps", eval_steps=500
    )
    seed = copy_of(trainer.model)
    trainer.train()
    assert_same(trainer.model.state_dict(), seed)


def test_hugging_face_saves_the_final_model_at_max_steps(serve, tmp_path):
    run = serve(**UNMERGED)
    diloco = huggingface.DilocoCallback(address=run.address, learner_id="a")
    trainer = hf_trainer(tmp_path, diloco, max_steps=2)
    trainer.train()
    assert_same(load_file(tmp_path / "checkpoint-2/model.safetensors"), trainer.model.state_dict())


@pytest.mark.parametrize("limit", [{"max_steps": 2}, {"max_epochs": 2, "limit_train_batches": 3}])
def test_lightning_validates_and_saves_the_published_copy_at_its_own_limit(serve, limit):
    run = serve(**UNMERGED)
    diloco = lightning.DilocoCallback(address=run.address, learner_id="a")
    module, seen = Module(diloco), []
    seed = copy_of(module)
    pl_trainer(diloco, lambda _: seen.append(copy_of(module)), **limit).fit(module)
    assert not torch.equal(seen[2]["model.head.bias"], seed["model.head.bias"])
    assert_same(seen[-1], seed)


def test_hugging_face_asks_a_peer_where_its_checkpoint_has_the_model_alone(serve, tmp_path):
    run = serve(num_learners=2, startup_wait_s=0.1, total_global_steps=10**6)
    model = Padded()
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(50):
        train_step(lambda x: model(x, None)["loss"], optimizer, SAMPLES[:2])
    hf_trainer(tmp_path, local(huggingface, 1), save_only_model=True).train()
    state = OptimizerState(model, optimizer)
    with (
        Learner(model, address=run.address, learner_id="b", inner_state=state) as peer,
        ThreadPoolExecutor(1) as pool,
    ):
        wait_for(lambda: peer.step(num_tokens=1) or peer.global_step)
        diloco = huggingface.DilocoCallback(address=run.address, learner_id="a")
        trainer = hf_trainer(tmp_path, diloco, max_steps=2)
        serving = pool.submit(
            wait_for, lambda: peer.step(num_tokens=1) or trainer.state.global_step == 2
        )
        trainer.train(resume_from_checkpoint=True)
        serving.result()
    assert first_step_count(trainer.optimizer) == 51


def test_a_latecomer_leaves_a_schedule_alone_that_needs_a_metric(serve, tmp_path):
    run = serve(total_global_steps=4)
    complete(run, Padded())
    diloco = huggingface.DilocoCallback(address=run.address, learner_id="a")
    trainer = hf_trainer(
        tmp_path,
        diloco,
        lr_scheduler_type="greedy",
        eval_strategy="steps",
        metric_for_best_model="loss",
    )
    with diloco:
        trainer.train()
    assert trainer.state.global_step == 0


@pytest.mark.parametrize(("frequency", "num_decays"), [(1, 16), (12, 4)])
def test_a_latecomer_follows_chained_schedules_at_their_frequency(serve, frequency, num_decays):
    class Chained(Module):
        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 1e-3)
            chain = lr_scheduler.ChainedScheduler([lr_scheduler.ExponentialLR(optimizer, 0.9)])
            return [optimizer], [{"scheduler": chain, "interval": "step", "frequency": frequency}]

    run = serve(total_global_steps=8)  # 16 inner steps of 3 batches
    complete(run, Module(None))
    diloco = lightning.DilocoCallback(address=run.address, learner_id="a")
    trainer = pl_trainer(diloco)
    trainer.fit(Chained(diloco))
    assert trainer.optimizers[0].param_groups[0]["lr"] == pytest.approx(1e-3 * 0.9**num_decays)


@pytest.mark.parametrize("least", [{"min_steps": 2}, {"min_epochs": 1}])
def test_lightning_stops_with_the_run_despite_its_minimum(least):
    diloco = local(lightning, 4)
    trainer = pl_trainer(diloco, max_steps=20, **least)
    trainer.fit(Module(diloco))
    assert trainer.global_step == 4


@pytest.mark.filterwarnings("ignore:train_dataloader yielded None")
def test_lightning_passes_over_a_batch_of_none():
    diloco = local(lightning, 1)
    module = Module(diloco)
    module.train_dataloader = lambda: iter([None, SAMPLES[:2], SAMPLES[:2]])
    pl_trainer(diloco).fit(module)
    assert diloco.learner.local_step == 1


def test_the_options_of_an_island_serve_one_that_has_shrunk_to_a_process():
    diloco = local(lightning, 1, rank_timeout_s=60)
    pl_trainer(diloco).fit(Module(diloco))
    assert diloco.learner.finished


def test_sharding_by_accelerate_launch_is_refused_before_joining(tmp_path, monkeypatch):
    diloco = local(huggingface, 4)
    trainer = hf_trainer(tmp_path, diloco)
    monkeypatch.setenv("ACCELERATE_USE_MEGATRON_LM", "true")
    with pytest.raises(UsageError, match="accelerate launch"):
        trainer.train()
    with pytest.raises(UsageError, match="has not joined yet"):
        _ = diloco.learner


@pytest.mark.parametrize(
    ("variable", "options", "expected"),
    [("", {}, "peer"), ("params", {}, "params"), ("params", {"recover": "peer"}, "peer")],
)
def test_recover_comes_from_the_argument_then_the_variable_then_is_peer(
    variable, options, expected, monkeypatch
):
    monkeypatch.setenv("DILOCO_RECOVER", variable)
    modes = []
    monkeypatch.setattr(StateManager, "before_join", lambda states: modes.append(states._recover))
    diloco = local(lightning, 1, **options)
    pl_trainer(diloco).fit(Module(diloco))
    assert modes == [expected]


SCRIPTS = {
    "huggingface": "with huggingface.DilocoCallback() as diloco: hf_trainer('.', diloco).train()",
    "lightning": "diloco = lightning.DilocoCallback(); pl_trainer(diloco).fit(Module(diloco))",
}


@pytest.mark.parametrize("library", ["huggingface", *for_release("lightning")])
def test_sigterm_leaves_the_fleet_and_ends_the_process_as_terminated(library, serve, tmp_path):
    """The callback has no arguments and reads only the environment."""
    run = serve()
    script = (
        f"from learner_client.integrations import {library}\n"
        "from tests.extras.trainers import Module, hf_trainer, pl_trainer\n"
        f"import os; os.chdir({str(tmp_path)!r})\n{SCRIPTS[library]}"
    )
    variables = {"DILOCO_ADDRESS": run.address, "DILOCO_LEARNER_ID": "a"}
    with python(["-c", script], env=os.environ | variables) as process:
        wait_for(
            lambda: run.operator.status().global_step or process.poll() is not None, timeout_s=120
        )
        process.terminate()
        assert process.wait(60) in (-signal.SIGTERM, 128 + signal.SIGTERM)
    run.left()


def test_lightning_reports_a_sigterm_in_its_last_batch():
    diloco = local(lightning, 1)
    trainer = pl_trainer(
        diloco, lambda x: x.global_step and signal.raise_signal(signal.SIGTERM), max_steps=1
    )
    with pytest.raises(SystemExit) as caught:
        trainer.fit(Module(diloco))
    assert caught.value.code == 128 + signal.SIGTERM

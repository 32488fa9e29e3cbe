"""An `Evaluator` follows a real synchronizer, and the run remembers what it records."""

import os
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pytest
import torch
from torch import nn

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.rpc.channel import add_port
from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.local.plan import free_ports
from learner_client import Evaluator, Learner, load_published
from learner_client.config.settings import EvaluatorSettings
from learner_client.published import following
from learner_client.train.evaluator import run_beside
from synchronizer_server.store.disk import DiskStore
from tests.support.learner import island_cases
from tests.support.learner.island_ranks import Job
from tests.support.learner.published_kit import bits, synchronizer
from tests.support.synchronizer import fake_learner
from tests.support.synchronizer.restoring import restore_snapshot

pytestmark = pytest.mark.integration


def new_model(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 8), nn.Linear(8, 1))


def train(fleet, until_step=None):
    """Trains one learner until a global step, or else to the end of the run."""
    model = new_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with Learner(model, address=fleet.address, learner_id="a", automatic="declared") as learner:
        while not learner.finished and fleet.committed < (until_step or 1000):
            loss = model(torch.randn(6, 4)).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            learner.step(num_tokens=6, loss=loss.item())
            learner.wait_synced(0.02, global_step=fleet.committed + 1)


def hub(store=None, **settings):
    return synchronizer(store, num_learners=1, sync_interval=3, **settings)


def steps(curve):
    return [point.global_step for point in curve]


def test_a_slow_loop_skips_to_the_final_model_and_downloads_the_whole_only_once(monkeypatch):
    model, codecs = new_model(1), []
    with hub(total_global_steps=40, codec_down="int8") as fleet:
        train(fleet, 2)
        with Evaluator(model, address=fleet.address, every=1) as evaluator:
            copies = iter(evaluator)
            next(copies).record({"held-out loss": torch.tensor([2.0], requires_grad=True)})
            monkeypatch.setattr(
                type(fleet.engine.totals),
                "record_update",
                lambda _, learner_id, __, codec: learner_id or codecs.append(codec),
            )
            train(fleet)
            wait_for(lambda: evaluator._follower._newest.is_final, what="the last update")
            (final,) = copies
            final.record({"held-out loss": 1})
        assert len(codecs) >= 30
        assert not any("fp32" in codec for codec in codecs)
        load_published(exported := new_model(2), fleet.address)
        curve = fleet.store.read_curves().evaluations["held-out loss"]
    assert bits(model.state_dict()) == bits(exported.state_dict())
    assert final.is_final
    assert final.num_tokens > 0
    assert (curve[0].value, curve[1][:3]) == (2.0, (40, final.num_tokens, 1.0))


def test_sigterm_ends_the_loop_after_the_newest_copy():
    with hub() as fleet:
        train(fleet, 1)
        with Evaluator(new_model(), address=fleet.address) as evaluator:
            copies = iter(evaluator)
            first = next(copies)
            train(fleet, first.global_step + 3)
            os.kill(os.getpid(), signal.SIGTERM)
            last = next(copies)
            assert (last.global_step, last.is_final) == (fleet.committed, False)
            train(fleet, last.global_step + 1)
            assert not list(copies), "although the run goes on"
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


def test_a_hub_that_is_gone_after_the_end_does_not_hold_the_loop(monkeypatch, caplog):
    monkeypatch.setattr(following, "_AFTER_END_S", 0.0)
    with ExitStack() as evaluating:
        with hub(total_global_steps=3) as fleet:
            train(fleet)
            evaluator = evaluating.enter_context(Evaluator(new_model(), address=fleet.address))
            assert evaluator.peek().is_final
        for copy in evaluator:
            copy.record(loss=1.25)
    assert "the curves lack {'loss': 1.25} at global step 3" in caplog.text


def test_mistakes_are_named():
    with hub() as fleet:
        train(fleet, 1)
        with pytest.raises(UsageError, match="every"):
            Evaluator(new_model(), address=fleet.address, every=0)
        with pytest.raises(UsageError, match="not open"):
            list(Evaluator(new_model(), address=fleet.address))
        other = Evaluator(nn.Linear(2, 2), address=fleet.address)
        with other, pytest.raises(UsageError) as caught:
            list(other)
        assert caught.value.reason is Reason.LAYOUT_MISMATCH
        with Evaluator(new_model(), address=fleet.address) as evaluator:
            copy = evaluator.peek()
            for values in ({"x": torch.ones(2)}, {"x": None}, {"\x1b": 1}):
                with pytest.raises(UsageError):
                    copy.record(values)
        with pytest.raises(UsageError, match="closed"):
            copy.record(x=1)
        assert not fleet.engine.curves.current.evaluations


def evaluate_on_rank(kind, address):
    """Returns the outputs for the first copy, after a forward pass with other weights."""
    model = island_cases.spread(kind, seed=1)
    with Evaluator(model, address=address) as evaluator, torch.no_grad():
        copy = evaluator.peek()
        model(island_cases.TOKENS)
        assert next(iter(evaluator)) == copy
        copy.record(rank=torch.distributed.get_rank())
        return model(island_cases.TOKENS).tolist()


@pytest.mark.release
def test_every_rank_gets_its_part_of_the_published_model(tmp_path):
    model = island_cases.plain_model()
    with hub() as fleet, closing(Job(__name__, tmp_path)) as job:
        Learner(model, address=fleet.address, learner_id="a").__enter__().close()
        for kind in ("ddp", "fsdp", "hsdp", "columns"):
            outputs = job.run(evaluate_on_rank, kind, fleet.address)
            assert outputs == [model(island_cases.TOKENS).tolist()] * 4
        assert fleet.engine.curves.current.evaluations["rank"][0].value == 0


def compare_base_on_rank(kind, seed, address, check_frozen):
    """Returns the reason for which the evaluator is refused, or None."""
    model = island_cases.spread(kind, seed=seed)
    try:
        with Evaluator(model, address=address, check_frozen=check_frozen) as evaluator:
            evaluator.peek()
    except DilocoError as error:
        return str(error.reason)
    return None


@pytest.mark.release
def test_every_rank_compares_a_sharded_frozen_base(tmp_path):
    model = island_cases.plain_model()
    next(model.parameters()).requires_grad_(False)
    with hub() as fleet, closing(Job(__name__, tmp_path)) as job:
        with Learner(model, address=fleet.address, learner_id="a", frozen_weights="fixed"):
            pass
        for seed, check, reason in (0, True, None), (1, True, "LAYOUT_MISMATCH"), (1, None, None):
            refusals = job.run(compare_base_on_rank, "fsdp", seed, fleet.address, check)
            assert set(refusals) == {reason}


def test_a_failing_command_is_started_again_and_prevents_no_export(tmp_path):
    starts = tmp_path / "starts"
    command = f"sh -c 'echo $DILOCO_ADDRESS $DILOCO_EVERY >> {starts}; exit 3'"
    settings = EvaluatorSettings(address="127.0.0.1:5", every=7, evaluate_command=command)
    with pytest.raises(DilocoError, match=r"is exported, but .* exit code 3"):
        run_beside(settings, threading.Event(), lambda: 0)
    assert starts.read_text() == "127.0.0.1:5 7\n" * 2


def test_a_stopped_container_waits_for_the_last_evaluation(tmp_path):
    ready, done, stop = tmp_path / "ready", tmp_path / "done", threading.Event()
    script = f'trap "touch {done}; exit" TERM; touch {ready}; while :; do sleep 0.02; done'

    def export():
        wait_for(ready.exists)
        stop.set()
        return 143

    assert run_beside(EvaluatorSettings(evaluate_command=f"sh -c '{script}'"), stop, export) == 143
    assert done.exists()


def test_the_curves_and_the_loop_survive_a_restart_and_a_restore(tmp_path, monkeypatch, caplog):
    address = f"127.0.0.1:{free_ports(0)[0]}"
    monkeypatch.setattr(
        fake_learner, "add_port", lambda x, _, *a, **k: add_port(x, address, *a, **k)
    )

    @contextmanager
    def term(**settings):
        with closing(DiskStore(tmp_path, "run")) as store, hub(store, **settings) as fleet:
            yield fleet

    def newest(fleet):
        while (copy := next(copies)).global_step != fleet.committed:
            pass
        return copy

    with (
        Evaluator(new_model(), address=address, every=1) as evaluator,
        ThreadPoolExecutor() as pool,
    ):
        copies = iter(evaluator)
        with term() as fleet:
            train(fleet, 3)
            (first := newest(fleet)).record(loss=1)
            training = pool.submit(train, fleet, first.global_step + 9)
            name = fleet.wait(take_snapshot(fleet))
            training.result()
            second = newest(fleet)
        recording = pool.submit(second.record, loss=2)  # It waits for the next leader.
        with term() as fleet:
            recording.result(60)
            kept = fleet.engine.curves.current
            assert steps(kept.evaluations["loss"]) == [first.global_step, second.global_step]
            assert steps(kept.losses)[: first.global_step] == [*range(1, first.global_step + 1)]
        (tmp_path / "group-000/curves.json").unlink()  # The snapshot has its own.
        with closing(DiskStore(tmp_path, "run")) as store:
            restore_snapshot(store, name)
        with term(total_global_steps=second.global_step + 3) as fleet:
            train(fleet)
            second.record(loss=3)
            assert "the run has abandoned global step" in caplog.text
            newest(fleet).record(loss=4)
            assert not list(copies)
            kept = fleet.engine.curves.current
    assert [point.value for point in kept.evaluations["loss"]] == [1, 4]
    assert steps(kept.losses) == list(range(1, second.global_step + 4))


def test_figures_go_to_the_new_leader_while_the_old_one_still_answers(tmp_path, monkeypatch):
    """The old leader is cut off from its peers, but not from the evaluator."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(0, 0)]
    unused = iter(addresses)
    monkeypatch.setattr(
        fake_learner, "add_port", lambda x, _, *a, **k: add_port(x, next(unused), *a, **k)
    )
    with ExitStack() as stack:

        def leader(name):
            store = stack.enter_context(closing(DiskStore(tmp_path / name, "run")))
            return stack.enter_context(hub(store, lease_timeout_s=0.3))

        train(old := leader("old"), 3)
        with Evaluator(new_model(), address=",".join(addresses), every=1) as evaluator:
            copies = iter(evaluator)
            next(copies).record(loss=1)
            shutil.copytree(tmp_path / "old", tmp_path / "new")
            train(new := leader("new"), old.committed + 3)
            next(x for x in copies if x.term == 2).record(loss=2)
        assert [point.value for point in old.engine.curves.current.evaluations["loss"]] == [1]
        assert [point.value for point in new.engine.curves.current.evaluations["loss"]] == [1, 2]


async def take_snapshot(fleet):
    response = await fleet.admin.TakeSnapshot(admin_pb2.TakeSnapshotRequest(request_id="1"))
    return response.snapshot_id

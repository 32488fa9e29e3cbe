"""A fleet that `diloco run` did not start gets the full report from what its hub has stored."""

import asyncio
import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.errors import Reason
from decoupled_diloco.storage.chronicle import Chronicle
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from diloco_fleet.report import plots
from learner_client import Learner
from synchronizer_server.leader import chronicler
from synchronizer_server.leader import curves as leader_curves
from synchronizer_server.store.disk import DiskStore
from tests.support.fleet.command_line import diloco, output_of
from tests.support.learner import learner_kit
from tests.support.messages import mentions
from tests.support.synchronizer.fake_learner import make_settings, serving

pytestmark = pytest.mark.asyncio

ALONE = make_settings(num_learners=1)
SEGFAULT = "killed by SIGSEGV"
RECORDED = Path(__file__).parents[2] / "compatibility"


@pytest.fixture(autouse=True)
def clock(tmp_path, monkeypatch):
    """The hub's wall clock, which only `train` and the tests advance."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(plots, "save_figure", lambda *_: None)
    clock = SimpleNamespace(now=1000.0)
    monkeypatch.setattr(chronicler, "wall", lambda: clock.now)
    return clock


def hub():
    return serving(settings=ALONE, store=DiskStore(Path("store"), "run"))


async def train(fleet, learner, clock, num_steps):
    """Each step takes a second, and is merged."""
    for _ in range(num_steps):
        wanted = fleet.committed + 1
        clock.now += 1.0
        learner.local_step += 1
        step = pb.InnerStep(
            clock=types_pb2.Clock(own_step=learner.local_step),
            num_tokens=64,
            num_steps=1,
            loss=10 / wanted,
            step_seconds=1.0,
        )
        await learner.send_report(inner_step=step)
        await learner.push(await learner.expect("pull"))
        await fleet.committed_is(wanted)


async def stored(fleet):
    """Waits until the store has the chronicle, without ending the term."""
    fleet.engine.curves.save_soon()
    await until(lambda: fleet.store.read_curves() == fleet.engine.curves.with_chronicle())


async def report_of(run):
    text = await asyncio.to_thread(output_of, "report", run)
    return text, json.loads(await asyncio.to_thread(Path("diloco-report.json").read_text))


async def fail(fleet, name, cause):
    warning = pb.LearnerWarning(reason=Reason.LEARNER_FAILED, message=f"{cause}\nits output")
    await fleet.stub.Leave(pb.LeaveRequest(learner_id=name, warnings=[warning]))


async def test_the_address_and_the_store_give_one_report_with_each_crash_and_its_cause(
    clock, tmp_path
):
    (tmp_path / "report.md").write_text("my own")
    async with hub() as fleet:
        await train(fleet, *await fleet.seeded("a"), clock, 4)
        for number in range(2):
            await fail(fleet, "a", SEGFAULT)
            clock.now += 4.0
            await train(fleet, await fleet.learner("a", request_id=f"again-{number}"), clock, 2)
        await train(fleet, await fleet.learner("a", request_id="after-a-kill"), clock, 4)
        text, served = await report_of(fleet.address)
        await stored(fleet)
    assert text.startswith("Needs attention: ")
    assert f"a went down 2 times, last at global step 6: {SEGFAULT}." in text
    assert mentions(text, "a went down at global step 8: no notice came")
    assert (served["rounds"], served["tokens"], served["restarts"]) == (12, 12 * 64, 3)
    assert (served["window_s"], served["goodput"]) == (20.0, pytest.approx(12 / 20))
    assert (served["training_loss_first"], served["contributions"]) == (10.0, {"a": 12})
    assert served["work"]["tokens"] == 12 * 64
    assert served["settings"]["run"]["num_learners"] == 1
    _, from_store = await report_of("store")
    assert from_store == served | {
        "outcome": "unknown",
        "export_command": "diloco export store --out model",
    }
    assert (tmp_path / "report.md").read_text() == "my own"
    assert "loss.png" not in (tmp_path / "diloco-report.md").read_text()


async def test_kills_are_dated_by_the_last_step_and_are_no_problem_once_the_learner_is_back(clock):
    settings = make_settings(num_learners=2, startup_wait_s=0.0, grace=False)
    async with serving(settings=settings, store=DiskStore(Path("store"), "run")) as fleet:
        a, b = await fleet.seeded("a", "b")
        await train(fleet, a, clock, 3)
        await train(fleet, b, clock, 4)
        await train(fleet, await fleet.learner("a", request_id="after-a-kill"), clock, 1)
        await fail(fleet, "b", "killed by SIGKILL")
        await train(fleet, await fleet.learner("b", request_id="again"), clock, 1)
        _, report = await report_of(fleet.address)
    assert {x["process"]: x["global_step"] for x in report["crashes"]} == {"a": 3, "b": 8}
    assert report["problems"] == []


async def test_learners_that_train_through_the_leaders_crash_lose_no_goodput(clock):
    async with hub() as fleet:
        (a,) = await fleet.seeded("a")
        await train(fleet, a, clock, 3)
        await stored(fleet)
    clock.now += 30.0
    async with hub() as fleet:
        back = await fleet.learner("a", previous_incarnation=a.incarnation)
        back.local_step = a.local_step + 30
        await train(fleet, back, clock, 3)
        text, report = await report_of(fleet.address)
    assert "the run is running" in text
    assert (report["rounds"], report["goodput"], report["restarts"]) == (6, 1.0, 0)
    assert [x["without_merging_s"] for x in report["leader_changes"]] == [31.0]
    assert [(x["process"], x["global_step"]) for x in report["crashes"]] == [("synchronizer", 3)]


async def test_a_clean_stop_is_no_crash_and_the_night_after_it_is_no_training_time(clock):
    async with hub() as fleet:
        await train(fleet, *await fleet.seeded("a"), clock, 3)
        await fleet.engine.curves.flush(60)
    assert "was stopped cleanly at global step 3" in diloco("status", "store").output
    clock.now += 40_000.0
    async with hub() as fleet:
        await train(fleet, await fleet.learner("a"), clock, 3)
        _, report = await report_of(fleet.address)
    assert (report["window_s"], report["goodput"], report["fleet_starts"]) == (6.0, 1.0, 2)
    assert (report["crashes"], report["leader_changes"], report["restarts"]) == ([], [], 0)


async def test_rounds_that_only_a_learner_still_holds_count_as_lost(clock):
    async with hub() as fleet:
        (a,) = await fleet.seeded("a")
        await train(fleet, a, clock, 3)
        await stored(fleet)
    async with hub() as fleet:
        version = types_pb2.Version(term=1, global_step=5, digest=a.versions()[0].digest)
        held = [types_pb2.FragmentVersion(fragment=0, version=version)]
        await fleet.learner("a", previous_incarnation=a.incarnation, held=held)
        text, _ = await report_of(fleet.address)
    assert "Published rounds were lost: 2." in text


@pytest.mark.parametrize("content", [None, b"damaged"])
async def test_a_store_without_a_chronicle_begins_one_and_says_what_is_unknown(
    clock, tmp_path, content
):
    async with hub() as fleet:
        await train(fleet, *await fleet.seeded("a"), clock, 3)
        await fleet.engine.curves.flush(60)
    path = tmp_path / "store/group-000/chronicle.json"
    if content is None:
        path.unlink()
        assert (await report_of("store"))[0].startswith("Not judged: ")
    else:
        path.write_bytes(content)
    async with hub() as fleet:
        await train(fleet, await fleet.learner("a"), clock, 2)
        text, report = await report_of(fleet.address)
    assert "Only the curves are known up to global step 3." in text
    assert (report["rounds"], report["training_loss_first"], report["goodput"]) == (5, 10.0, 1.0)


async def test_a_crash_loop_with_ever_new_causes_takes_bounded_space(clock, monkeypatch):
    monkeypatch.setattr(chronicler, "MAX_SUBJECTS", 3)
    async with hub() as fleet:
        await train(fleet, *await fleet.seeded("a"), clock, 1)
        for number in range(8):
            await fail(fleet, f"b{number}", f"error {number}")
        kept = Chronicle.decode(fleet.engine.curves.with_chronicle().chronicle).marks
    assert [x.values["cause"] for x in kept["exit"].values()] == ["error 5", "error 6", "error 7"]
    assert len(kept["warning"]) == 3


async def test_a_recorded_chronicle_keeps_its_figures():
    shutil.copytree(RECORDED / "chronicle-1", "store/group-000")
    text, report = await report_of("store")
    assert f"a went down 2 times, last at global step 6: {SEGFAULT}." in text
    assert (report["rounds"], report["tokens"], report["goodput"]) == (12, 768, pytest.approx(0.6))


async def test_a_run_of_passes_ends_with_nothing_open_and_nothing_awaited(monkeypatch):
    monkeypatch.setattr(leader_curves, "_LOSSES_EVERY_S", 3600.0)
    model = learner_kit.make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    async def outcome(fleet):
        await until(lambda: fleet.store.read_curves().losses == fleet.engine.curves.current.losses)
        status = await fleet.status()
        assert not status.rounds
        assert [x for x in status.waits if x.subject.startswith("round")] == []
        _, report = await report_of("store")
        assert report["rounds"] == status.global_step
        assert (report["data"]["merged"], report["data"]["open"]) == (50, 0)
        return report["outcome"]

    def script(address, loop):
        with Learner(model, optimizer, tokens_per_step=8, address=address, learner_id="a") as own:
            for _ in own.batches(torch.utils.data.DataLoader(range(50))):
                own.record_loss(1.0)
                learner_kit.descend(model, optimizer)
            return asyncio.run_coroutine_threadsafe(outcome(fleet), loop).result()

    settings = learner_kit.make_settings(num_learners=1, epochs=1, data_mode="leases")
    async with serving(settings=settings, store=DiskStore(Path("store"), "run")) as fleet:
        loop = asyncio.get_running_loop()
        assert await asyncio.to_thread(script, fleet.address, loop) == "unknown"
        await until(lambda: b'"complete"' in fleet.store.read_curves().chronicle)
        assert await outcome(fleet) == "complete"
        await fleet.engine.curves.flush(60)
    assert "is complete at global step" in diloco("status", "store").output


async def test_the_reserve_of_a_run_that_has_spent_its_tokens_is_not_open():
    model = learner_kit.make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def script(address):
        with Learner(model, optimizer, tokens_per_step=8, address=address, learner_id="a") as own:
            for _ in own.batches(torch.utils.data.DataLoader(range(100_000))):
                learner_kit.descend(model, optimizer)

    settings = learner_kit.make_settings(num_learners=1, total_tokens=400, data_mode="leases")
    async with serving(settings=settings, store=DiskStore(Path("store"), "run")) as fleet:
        await asyncio.to_thread(script, fleet.address)
        await until(lambda: b'"complete"' in fleet.store.read_curves().chronicle)
        text, report = await report_of("store")
    data = report["data"]
    assert (data["open"], data["skipped"]) == (0, 0)
    assert data["spare"] == data["leased"] - data["merged"] > 0
    assert f"{data['spare']:,} not needed, 0 open" in text

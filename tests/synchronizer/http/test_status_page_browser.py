"""The status page in a real browser: it renders, updates, and runs no injected markup."""

import json
import math
import os
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import pytest_asyncio

from decoupled_diloco.errors import Reason
from decoupled_diloco.v1 import admin_pb2, types_pb2
from decoupled_diloco.v1.shard_pb2 import ShardInfo
from synchronizer_server.http import facts
from synchronizer_server.http.history import History
from tests.support.programs import report_missing
from tests.support.synchronizer.browser import NAMES, Tab, browsing, find_chromium
from tests.support.synchronizer.calls import WEB, train_with, wish_for
from tests.support.synchronizer.fake_learner import FakeLearner, LoopbackLeader, make_settings
from tests.support.synchronizer.page_kit import shown, shown_follower

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]

PICTURES = Path(os.environ.get("ARTIFACTS", Path(__file__).parents[3] / "artifacts"))
"""Where the pictures of the page go."""
PAUSE_S = 0.2
HOSTILE = "<img/src=x/onerror=alert(1)>"


@pytest_asyncio.fixture
async def tab(tmp_path: Path) -> AsyncIterator[Tab]:
    if find_chromium() is None:
        report_missing("chromium", f"none of {', '.join(NAMES)} is on PATH; Debian has chromium")
    profile = tmp_path / "browser"
    profile.mkdir()
    async with browsing(profile) as made:
        yield made


def fleet_of(num_learners: int) -> dict[str, object]:
    """Rounds wait for all learners, so that a late step does not get its own round."""
    settings = make_settings(num_learners=num_learners, quorum=num_learners, total_global_steps=40)
    return {"settings": settings, "limits": {"pause_s": PAUSE_S}}


async def round_of(fleet: LoopbackLeader, *learners: FakeLearner) -> None:
    """One round to which all of them contribute."""
    for learner in learners:
        await learner.step()
    for learner in learners:
        await learner.push(await learner.expect("pull"))


def keep(name: str, picture: bytes) -> None:
    PICTURES.mkdir(parents=True, exist_ok=True)
    (PICTURES / f"status-page-{name}.png").write_bytes(picture)


def shows(selector: str, text: str) -> str:
    return f"document.querySelector({selector!r}).textContent.includes({json.dumps(text)})"


async def unfold(tab: Tab, num_charts: int, wanted: str = "") -> None:
    """Opens the further evaluations, types into their filter, and waits for so many charts."""
    await tab.ask("document.querySelector('#fold').open = true")
    await tab.ask("document.querySelector('#filter').select()")
    await tab.send("Input.insertText", text=wanted)
    await tab.until(f"document.querySelectorAll('#folded .chart').length === {num_charts}")


async def test_the_page_shows_the_fleet_updates_and_runs_no_learner_markup(
    tmp_path: Path, tab: Tab
) -> None:
    async with shown(tmp_path, **fleet_of(2)) as (fleet, viewer):
        a, hostile = await fleet.seeded("learner-10", HOSTILE)
        await tab.open(viewer.page.url)
        await tab.until(shows("#connection", "live"))
        assert await tab.text("#step") == "0"
        await tab.until(shows("#learners", "learner-10"))
        names = await tab.ask(
            "[...document.querySelectorAll('#learners th .value')].map(x => x.textContent)"
        )
        assert names == [HOSTILE, "learner-10"]
        images = "[...document.images].map(x => x.getAttribute('src'))"
        assert await tab.ask(images) == ["icon.svg"], "its own, and no other"
        await round_of(fleet, a, hostile)
        await tab.until("document.querySelector('#step').textContent === '1'")
        await round_of(fleet, a, hostile)
        await tab.until("document.querySelectorAll('#loss polyline').length === 1")
        await tab.until(shows("#learners", "50 %"))
        await tab.until(shows("#events", "is seeded"))
        await tab.until(shows("#leader", "leads in term 1"))
        assert await tab.ask("document.querySelectorAll('#fragments li').length") == 4
        await hostile.step()
        await tab.until(shows("#rounds", HOSTILE) + " || " + shows("#rounds", "learner-10"))
        assert tab.problems == [], "no error, no dialog, nothing that the policy had to refuse"


async def test_the_page_draws_the_evaluations_and_shows_names_as_text(
    tmp_path: Path, tab: Tab
) -> None:
    async with shown(tmp_path, **fleet_of(1)) as (fleet, viewer):
        (a,) = await fleet.seeded("a")
        await tab.open(viewer.page.url)
        for step in range(1, 9):
            await a.step(loss=2.1 + 3 / step)
            await a.push(await a.expect("pull"))
            await fleet.committed_is(step)
            values = {"held-out loss": 2 + 4 / step, HOSTILE: step / 10 if step < 8 else math.nan}
            await fleet.admin.RecordEvaluation(
                admin_pb2.RecordEvaluationRequest(
                    term=1, global_step=step, num_tokens=64 * step, values=values
                )
            )
        await tab.until(shows("#evaluations", "2.5000 for the shared model at global step 8"))
        assert await tab.text("#folded-names") == f"not finite: {HOSTILE}"
        await unfold(tab, 1)
        charts = "[...document.querySelectorAll(':is(#evaluations, #folded) .chart')]"
        drawn = "x => [x.firstChild.textContent, x.querySelector('.line').points.length]"
        assert await tab.ask(f"{charts}.map({drawn})") == [
            ["Evaluation: held-out loss", 8],
            [f"Evaluation: {HOSTILE}", 7],
        ]
        assert "not finite" in await tab.text("#folded .note")
        assert 'diloco_evaluation{figure="held-out loss"} 2.5' in (await viewer.get("metrics"))[1]
        keep("curves", await tab.picture())
        assert tab.problems == []


@pytest.mark.parametrize("num_metrics", [60, pytest.param(512, marks=pytest.mark.release)])
async def test_many_metrics_leave_the_first_screen_to_the_health_of_the_run(
    tmp_path: Path, tab: Tab, num_metrics: int
) -> None:
    async with shown(tmp_path, **fleet_of(2)) as (fleet, viewer):
        learners = await fleet.seeded("a", "b")
        await fleet.admin.RecordEvaluation(
            admin_pb2.RecordEvaluationRequest(term=1, values={"loss": 5.0})
        )
        for step in (1, 2, 3):
            await round_of(fleet, *learners)
            await fleet.committed_is(step)
            values = {f"arc_{i}/accuracy": step / (i + 4) for i in range(num_metrics - 3)}
            values |= {"loss": 4 / step, "rate": step * 1e-7, "flops": 1e12 + step * 1e9}
            await fleet.admin.RecordEvaluation(
                admin_pb2.RecordEvaluationRequest(term=1, global_step=step, values=values)
            )
        for i in range(12):
            fleet.engine.warnings.warn(Reason.FRESH_STATE, f"learner-{i}", "a remedy; " * 9)
        await tab.set_screen(1280, 900)
        await tab.open(viewer.page.url)
        await tab.until(shows("#evaluations", "Evaluation: loss"))
        assert await tab.text("#evaluations .step-tick") == "0"
        for part in ("#progress", "#warning-list", "#loss", "#evaluations svg", "#learners"):
            box = f"document.querySelector({part!r}).getBoundingClientRect()"
            assert 0 < await tab.ask(f"{box}.bottom") <= 900, part
        await unfold(tab, min(num_metrics - 1, 60))
        ticks = "[...document.querySelectorAll('#folded .loss-tick')]"
        for name, highest in (("rate", 3e-7), ("flops", 1.003e12)):
            await unfold(tab, 1, name)
            await tab.until(shows("#folded h2", name))
            labels = await tab.ask(f"{ticks}.map(x => x.textContent)")
            assert float(labels[-1]) == highest
            assert len(set(labels)) == len(labels) > 2
            assert await tab.ask(f"{ticks}.every(x => x.getBBox().x >= 0)"), "no digit is cut off"
        assert tab.problems == []


@pytest.mark.release
async def test_of_many_sources_the_page_shows_the_largest_and_the_most_repeated(
    tmp_path: Path, tab: Tab
) -> None:
    status = admin_pb2.GetStatusResponse(role="following", state="following")
    for i in range(1000):
        status.data.sources.add(name=f"source-{i}", share=i / 5e5, length=9, epochs=7 / (i + 1))
    async with shown(tmp_path, **fleet_of(1)) as (_, viewer):
        viewer.board.follower_status = lambda: status
        viewer.board.follow()
        await tab.open(viewer.page.url)
        await tab.until(shows("#sources-note", "970 more are in status.json"))
        assert await tab.text("#sources th") == "source-999"
        assert "most epochs: source-0, 7.00" in await tab.text("#sources-note")


async def test_the_page_shows_each_sources_share_and_epochs(tmp_path: Path, tab: Tab) -> None:
    settings = make_settings(num_learners=1, data_mode="leases")
    async with shown(tmp_path, settings=settings) as (fleet, viewer):
        (a,) = await fleet.seeded("a")
        await fleet.stub.LeaseData(wish_for(a, WEB))
        fleet.engine.core.state.data.sources["web"].settle("a", (1, 3), is_merged=True)
        await tab.open(viewer.page.url)
        await tab.until(" && ".join(shows("#sources", x) for x in ("web", "100 %", "0.06")))
        assert tab.problems == []


async def test_the_page_shows_warnings_and_does_not_overstate(tmp_path: Path, tab: Tab) -> None:
    async with shown(tmp_path, **fleet_of(2)) as (fleet, viewer):
        a, b = await fleet.seeded("a", "b")
        for _ in range(4):
            await round_of(fleet, a, b)
        await a.step(loss=9.0)
        b.hang_up()
        fleet.engine.warnings.warn(Reason.FRESH_STATE, "a", HOSTILE)
        await tab.open(viewer.page.url)
        await tab.until(shows("#warning-list", HOSTILE))
        await tab.until(shows("#signs [data-tone=bad]", "1 of 2 live"))
        await tab.until(shows("#verdict[data-tone=bad]", "without b (disconnected)"))
        assert await tab.text("#state") == "stalled"
        assert "stalled" in await tab.ask("document.title")
        assert "to go" not in await tab.text("#of")
        keep("stalled", await tab.picture())
        await fleet.admin.SetQuorum(admin_pb2.SetQuorumRequest(request_id="1", quorum=1))
        await tab.until(shows("#signs [data-tone=warning]", "1 of 2 live"))
        assert await tab.ask(shows("#verdict[data-tone=warning]", "warnings: FRESH_STATE"))
        per_fragment = (await fleet.status()).totals.tokens_merged // 4
        await tab.until(shows("#figures", f"tokens merged{per_fragment}measured"))
        assert "9.0" not in await tab.text("#learners td:nth-of-type(4)")
        assert await tab.text("#state") == "running"
        last = (await fleet.status()).curves.losses[-1]
        assert await tab.ask(shows("#loss-note", f"{last.value:.4f} at global step 4"))
        keep("warnings", await tab.picture())
        assert tab.problems == []


async def test_the_page_shows_a_lost_connection_and_reconnects(tmp_path: Path, tab: Tab) -> None:
    async with shown(tmp_path, **fleet_of(1)) as (fleet, viewer):
        (a,) = await fleet.seeded("learner-0")
        await tab.open(viewer.page.url)
        await tab.until(shows("#connection", "live"))
        await viewer.page.stop()
        await tab.until(shows("#connection", "not connected, last update "))
        assert await tab.ask("document.body.classList.contains('stale')")
        assert await tab.text("#state") == "unknown"
        await a.turn()
        async with viewer.reopened():
            await tab.until(shows("#connection", "live"))
            await tab.until("document.querySelector('#step').textContent === '1'")
            assert not await tab.ask("document.body.classList.contains('stale')")


async def test_the_page_fits_a_phone_and_supports_dark_mode(tmp_path: Path, tab: Tab) -> None:
    async with shown(tmp_path, **fleet_of(4)) as (fleet, viewer):
        learners = await fleet.seeded(*(f"learner-{i}" for i in range(3)))
        learners.append(await fleet.learner("learner-3", labels={"datacenter": "x" * 60}))
        for _ in range(6):
            await round_of(fleet, *learners)
        await tab.open(viewer.page.url)
        await tab.until("parseInt(document.querySelector('#step').textContent) >= 6")
        backgrounds = set()
        for name, width, dark in (
            ("desk", 1280, False), ("desk-dark", 1280, True), ("tablet", 900, False),
            ("phone", 390, False), ("phone-dark", 390, True), ("small", 320, False),
        ):  # fmt: skip
            await tab.set_screen(width, 900, dark=dark)
            await tab.until(f"innerWidth === {width}")
            over = "document.documentElement.scrollWidth - document.documentElement.clientWidth"
            assert await tab.ask(over) == 0, f"{name}: nothing is to be scrolled sideways"
            narrow = (
                "[...document.querySelectorAll('main > section:not([hidden])')]"
                f".filter(x => x.clientWidth < {0.9 if width < 600 else 0.25} * innerWidth)"
                ".map(x => x.textContent.slice(0, 20))"
            )
            assert await tab.ask(narrow) == [], f"{name}: nothing is squeezed"
            color = await tab.ask("getComputedStyle(document.body).backgroundColor")
            backgrounds.add((dark, color))
            picture = await tab.picture()
            assert picture.startswith(b"\x89PNG")
            keep(name, picture)
        assert len(backgrounds) == 2
        assert tab.problems == []


async def test_the_table_fits_with_leases_and_breaks_no_name(tmp_path: Path, tab: Tab) -> None:
    async with shown(tmp_path, **fleet_of(1)) as (fleet, viewer):
        status = await fleet.status()
        status.data.mode = "leases"
        status.learners.add(
            learner_id="learner-east-10", state="disconnected", release="0.8.0", accepted=12_345,
            local_step=123_456, tokens_per_second=1e6, last_reason="OUT_OF_MEMORY_BUDGET",
            data_position=123_456_789, data_stop=123_459_999, recent_loss=2.5, dropped=100,
        )  # fmt: skip
        viewer.board.leading.status = lambda: status
        await tab.open(viewer.page.url)
        await tab.until(shows("#learners", "123,456,789"))
        for width in (1400, 1241, 1100, 900, 320):
            await tab.set_screen(width, 900)
            await tab.until(f"innerWidth === {width}")
            keep(f"leases-{width}", await tab.picture())
            over = "[document.documentElement, document.querySelector('#learner-section')]"
            assert await tab.ask(f"{over}.map(x => x.scrollWidth - x.clientWidth)") == [0, 0], width
            name = "document.querySelector('#learners th .value').getBoundingClientRect()"
            assert await tab.ask(f"{name}.height") < 30, width


async def test_a_nan_is_a_gap_and_a_chart_answers_keys_and_taps(tmp_path: Path, tab: Tab) -> None:
    async with shown(tmp_path, **fleet_of(1)) as (fleet, viewer):
        (a,) = await fleet.seeded("a")
        await train_with(fleet, a, (3.0, 2.9, math.nan, 2.7, 2.6, math.nan))
        fleet.engine.warnings.warn_of_failure("b", f"exit code 1\nTraceback\n  {HOSTILE}")
        await tab.set_screen(1280, 1200)
        await tab.open(viewer.page.url)
        await tab.until(shows("#loss-note", "not finite at global step 6"))
        assert await tab.ask(shows("#verdict", "LOSS_NOT_FINITE"))
        assert await tab.text("#learners [data-name=loss]") == "not finite"
        assert await tab.text("#warning-list pre") == f"Traceback\n  {HOSTILE}"
        for part in (".line", ".gap"):
            assert await tab.ask(f"document.querySelectorAll('#loss {part}').length") == 2
        await tab.ask("document.querySelector('#loss').focus()")
        await tab.send("Input.dispatchKeyEvent", type="keyDown", key="ArrowLeft")
        await tab.until(shows("#loss .probe", "2.6000 at 5"))
        box = await tab.ask("document.querySelector('#loss').getBoundingClientRect().toJSON()")
        finger = {"x": box["x"] + 40, "y": box["y"] + 100}
        await tab.send("Input.dispatchTouchEvent", type="touchStart", touchPoints=[finger])
        await tab.send("Input.dispatchTouchEvent", type="touchEnd", touchPoints=[])
        await tab.until(shows("#loss .probe", "3.0000 at 1"))
        keep("not-finite", await tab.picture())
        assert tab.problems == []


async def test_nothing_that_learners_report_breaks_it(tmp_path: Path, tab: Tab) -> None:
    """Losses without bounds, and names that every object of a script has."""
    settings = make_settings(num_learners=3, quorum=3)  # A late step must not get its own round.
    async with shown(tmp_path, settings=settings, limits={"pause_s": PAUSE_S}) as (fleet, viewer):
        names = ["constructor", "__proto__", "toString"]
        learners = await fleet.seeded(*names)
        await tab.open(viewer.page.url)
        await tab.until("document.querySelectorAll('#learners tr').length === 3")
        weights = "[...document.querySelectorAll('#learners td[data-name=weight] .value')]"
        assert await tab.ask(f"{weights}.map(x => x.textContent)") == ["-"] * 3
        losses = (1e-300, 2e-300, 1e300, 1.0000000000000002e300, -1.7e308, 1.7e308, 1e17, 2.0)
        for step, loss in enumerate(losses, 1):
            for learner in learners:
                await learner.step(loss=loss)
            for learner in learners:
                await learner.push(await learner.expect("pull"))
            await tab.until(f"document.querySelector('#step').textContent === '{step}'")
            await tab.until("document.querySelector('#loss .line').getAttribute('points')")
            drawn = await tab.ask("document.querySelector('#loss').innerHTML")
            assert "NaN" not in drawn
            assert "Infinity" not in drawn
        await tab.until(shows("#connection", "live"))
        assert tab.problems == []


async def test_it_keeps_up_when_another_synchronizer_leads(tmp_path: Path, tab: Tab) -> None:
    async with shown(tmp_path, **fleet_of(1)) as (fleet, viewer):
        (a,) = await fleet.seeded("learner-0")
        board = viewer.board
        leading = board.leading
        await a.turn()
        await tab.open(viewer.page.url)
        await tab.until(shows("#signs", "1 of 1 live"))
        claim = types_pb2.LeadershipClaim(run_id="run", term=7, leader_id="another")
        board.follower_status = lambda: admin_pb2.GetStatusResponse(
            run_id="run", role="following", state="following", claim=claim, global_step=1
        )
        board.follow()
        await tab.until(shows("#leader", "another leads in term 7"))
        assert await tab.ask("document.querySelector('#learner-section').hidden")
        assert not await tab.ask(shows("#signs", "live"))
        assert await tab.text("#connection") == "live", "a standby is connected, too"
        board.leading = leading
        await tab.until(shows("#leader", "leads in term 1"))
        await tab.until(shows("#learners", "learner-0"))
        assert tab.problems == []


async def test_a_synchronizer_of_another_version_is_not_taken_for_this_one(
    tmp_path: Path, tab: Tab, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with shown(tmp_path, **fleet_of(1)) as (_, viewer):
        await tab.open(viewer.page.url)
        await tab.until(shows("#connection", "live"))
        monkeypatch.setattr(facts, "FORMAT", facts.FORMAT + 1)
        await tab.until(shows("#connection", "another version: reload"))


async def test_a_frame_that_cannot_be_rendered_is_reported(
    tmp_path: Path, tab: Tab, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with shown(tmp_path, **fleet_of(1)) as (fleet, viewer):
        await tab.open(viewer.page.url)
        await tab.until(shows("#connection", "live"))
        (a,) = await fleet.seeded("learner-0")
        monkeypatch.setattr(History, "view", lambda _: SimpleNamespace(events=(), shares=None))
        await tab.until(shows("#connection", "part of the status cannot be shown"))
        await a.turn()
        await tab.until("document.querySelector('#step').textContent === '1'")


async def test_a_standby_shows_the_leader_and_hides_leader_only_sections(
    tmp_path: Path, tab: Tab
) -> None:
    async with shown_follower(tmp_path / "synchronizers") as viewer:
        await tab.open(viewer.page.url)
        await tab.until(shows("#leader", "; first leads in term "))
        assert await tab.text("#state") == "following"
        assert await tab.ask("document.querySelector('#learner-section').hidden")
        assert tab.problems == []


async def test_the_page_shows_each_shard_and_why_one_fails(tmp_path: Path, tab: Tab) -> None:
    info = ShardInfo(memory_bytes=3 * 10**9, memory_limit_bytes=5 * 10**9)
    shards = [
        admin_pb2.ShardStatus(address="a:1", connected=True, num_parameters=5000, info=info),
        admin_pb2.ShardStatus(address="b:1", reason="UNAVAILABLE", message=HOSTILE, info=info),
    ]
    async with shown(tmp_path, **fleet_of(1)) as (_, viewer):
        await tab.open(viewer.page.url)
        await tab.until(shows("#connection", "live"))
        assert await tab.ask("document.querySelector('#shard-section').hidden")
        viewer.board.follower_status = lambda: admin_pb2.GetStatusResponse(
            role="following", state="following", shards=shards
        )
        viewer.board.follow()
        await tab.until(shows("#signs", "1 of 2 up"))
        cells = "[...document.querySelectorAll('#shards td[data-name=memory]')]"
        assert await tab.ask(f"{cells}.map(x => x.textContent)") == ["3.0 GBof 5.0 GB", "-"]
        assert await tab.text("#shards-note") == f"shard 1: {HOSTILE}"
        for width in (1280, 900, 320):
            await tab.set_screen(width, 900, dark=False)
            await tab.until(f"innerWidth === {width}")
            over = "document.documentElement.scrollWidth - document.documentElement.clientWidth"
            assert await tab.ask(over) == 0, width
            keep(f"shards-{width}", await tab.picture())
        assert tab.problems == []

"""A real browser watches a real fleet through a spike, a NaN, a failover and the run's end."""

import asyncio
import sys
from contextlib import closing

import pytest

from decoupled_diloco.files import write_file
from diloco_fleet.report.evidence import curve_files, read_curves
from tests.support.fleet.harness import Fleet, diloco
from tests.support.programs import report_missing
from tests.support.synchronizer.browser import browsing, find_chromium

pytestmark = [pytest.mark.asyncio, pytest.mark.integration, pytest.mark.release]

LAST = 150
SCRIPT = (sys.executable, "-m", "tests.support.fleet.scripted_losses")


def shows(selector, text):
    return f"document.querySelector({selector!r}).textContent.includes({text!r})"


async def test_the_page_keeps_every_loss_through_a_failover_and_sees_the_end(tmp_path):
    if find_chromium() is None:
        report_missing("chromium", "Debian has it")
    order = tmp_path / "loss"
    write_file(order, "3.0")
    (profile := tmp_path / "second browser").mkdir()
    flags = ("--learners=1", f"--global-steps={LAST}", "--pace=0.1", "--", *SCRIPT, str(order))
    with closing(Fleet(tmp_path, *flags, settings="", standby=True)) as fleet:
        fleet.wait_for_rounds(1)
        async with browsing(tmp_path) as tab:
            await asyncio.to_thread(fleet.wait_until, fleet.in_sync, "a standby")
            leader = fleet.leader()
            pages = list(fleet.state().pages)
            leaders_page = pages.pop(int(leader[-1]))
            await tab.open(pages[0])
            await tab.until(f"document.querySelector('#leader a').href === {leaders_page!r}")
            for loss in ("3.0", "nan", "14.0"):
                write_file(order, loss)
                wanted = None if loss == "nan" else float(loss)
                fleet.wait_until(
                    lambda x=wanted: [r for r in fleet.rounds() if r["loss"] == x], loss
                )
            fleet.kill(leader)
            write_file(order, "2.8125")
            await tab.until(shows("#leader", "leads in term") + " && " + shows("#loss-note", "2.8"))
            assert await tab.ask("document.querySelectorAll('#loss .gap').length") > 0
            status = diloco("status", "--run-dir", str(fleet.files.root)).stdout
            assert " 2.8125 at global step " in status
            await asyncio.to_thread(fleet.wait_until, fleet.in_sync, "the former leader")
            async with browsing(profile) as standbys_tab:
                await standbys_tab.open(leaders_page)
                await standbys_tab.until(shows("#state", "following"))
                assert await asyncio.to_thread(fleet.wait) == 0, fleet.text()
                for each in (tab, standbys_tab):
                    await each.until(shows("#connection", "has stopped"))
                    assert await each.text("#state") == "complete"
            assert await tab.ask(shows("#loss-note", f"2.8125 at global step {LAST}"))
        assert f"2.8125 at global step {LAST}" in fleet.files.report.read_text()
        assert "LOSS_NOT_FINITE" in fleet.files.report.read_text().replace("\\", "")
        published = {x["global_step"]: x["loss"] for x in fleet.rounds()}
    curves = read_curves(curve_files(fleet.files.root))
    stored = {x.global_step: x.value for x in curves.losses} | {x[0]: None for x in curves.gaps}
    assert sorted(stored) == [*range(1, LAST + 1)]
    assert published.items() <= stored.items()

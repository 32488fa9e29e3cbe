"""The terminal and the report group learners by site, and give each site's bytes."""

import json

from decoupled_diloco.telemetry.records import numbered
from decoupled_diloco.telemetry.summary import Summary
from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.report.figures import SiteFigures, site_figures
from diloco_fleet.report.records import RunMetrics
from diloco_fleet.report.text import markdown, summary_lines
from diloco_fleet.view.screen import note_lines
from tests.support.fleet.journals import report_from, warning
from tests.support.fleet.scenes import drawn, scene, status


def round_line(term, global_step, **more):
    fields = {"fragment": 0, "contributors": [], "live": [], "tokens": 0, "bytes_up": 0}
    place = {"time": global_step, "term": term, "global_step": global_step}
    return {"kind": "round", "bytes_down": 0, **fields, **place, **more}


def members(site, *learners):
    return {"kind": "site", "time": 0, "site": site, "learners": learners}


def summary_of(lines):
    summary = Summary()
    summary.add(numbered("journal", (json.dumps(x) + "\n" for x in lines)))
    return summary


FIRST = [
    members("east", "a"),
    round_line(1, 1, sites={"east": [1, 10, 20]}),
    round_line(1, 2, sites={"east": [2, 1_000_000, 40], "west": [0, 5, 6]}),
]
SECOND = [members("east", "b"), round_line(2, 3, sites={"east": [1, 500_000, 2]})]
EAST = SiteFigures(name="east", learners=("a", "b"), sums=3, bytes_up=1_500_000, bytes_down=42)


def test_report_adds_up_the_terms_of_all_synchronizers():
    report = report_from(**{"synchronizer-0": FIRST, "synchronizer-1": SECOND})
    west = SiteFigures(name="west", learners=(), sums=0, bytes_up=5, bytes_down=6)
    assert report.sites == (EAST, west)
    assert "| east | a, b | 3 | 1.5 MB |" in markdown(report)
    assert any("east: up 1.5 MB" in line for line in summary_lines(report))


def test_summary_of_a_long_journal_keeps_the_sites():
    summary = Summary.from_json(summary_of([*FIRST, *SECOND]).to_json())
    metrics = RunMetrics(marks={"synchronizer": summary.marks}, summaries={"synchronizer": summary})
    assert site_figures(metrics)[0] == EAST


def test_run_without_sites_mentions_none():
    lines = [round_line(1, 1)]
    assert "site" not in markdown(report_from(synchronizer=lines)).lower()
    assert "site" not in drawn(scene()) + "".join(note_lines(scene()))


def test_lost_relay_is_a_problem_only_until_it_returns():
    lost = warning("RELAY_LOST", "site east")
    assert len(report_from(synchronizer=[lost]).problems) == 1
    assert report_from(synchronizer=[lost, lost | {"kind": "warning_resolved"}]).problems == ()


def test_view_groups_the_learners_and_describes_each_site():
    seen, relay = status(), admin_pb2.RelayStatus(address="r:1", state="serving")
    for learner, site in zip(seen.learners, ("west", "east", "west"), strict=True):
        learner.site = site
    seen.sites.add(name="east", learners=["learner-10"], bytes_up=7)
    seen.sites.add(name="esat", relays=[relay], relayed=True)
    seen.sites.add(name="west", learners=["a", "b"], relays=[relay], relayed=True, num_sums=9)
    lines = drawn(scene(status=seen, processes={})).splitlines()
    rows = [x.split()[:2] for x in lines if x.startswith(("east", "west"))]
    assert rows == [["east", "learner-10"], ["west", "learner-0"], ["west", "learner-2"]]
    assert [x.strip() for x in lines if x.startswith("site ") and ":" in x] == [
        "site east: 1 learner, not relayed, up 7 B, down 0 B",
        "site esat: no learner names it, relayed, relay r:1 serving, 0 sums, up 0 B, down 0 B",
        "site west: 2 learners, relayed, relay r:1 serving, 9 sums, up 0 B, down 0 B",
    ]
    assert "sites relayed 2/3" in note_lines(scene(status=seen))

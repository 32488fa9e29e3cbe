"""The manual's table of lasting faults says what the recorded enumeration found."""

import math
import re
from collections import defaultdict
from pathlib import Path

from tests.simulation.harness.lasting.cases import all_cases

ROOT = Path(__file__).parents[2]

OUTCOMES = {
    "the standby takes over": "The standby takes over",
    "the leader stays": "The leader stays",
    "cannot merge": "Merging stops",
}
"""How the output and the table begin each outcome."""

ALIKE = {"small_packets": "cut", "lossy": "slow", "crashing": "frozen"}
"""The harms that the table lists together with others."""

LEADER_EAST = "(leader-(to|and)-east|east-to-leader):cut"
ROWS = {
    "Without a standby, the synchronizer or a shard is slow": (
        r"^alone.*(slow|stalling|other_shard.*)$"
    ),
    "Without a standby, the synchronizer or a shard fails": "^alone",
    "The leader freezes": "/leader:(frozen|stalling)",
    "The leader's disk is full": "/leader:disk_(full|hung)",
    "The sites that the quorum needs reach only": f"/2/{LEADER_EAST}",
    "The link between the leader's shards": "other_shard",
    "A site that the quorum needs freezes": "/2/east:frozen",
    "Any other process, disk or link is slow": "slow$|/(east|relay):stalling",
    "The standby or one of its shards fails": "/standby.*:(frozen|stalling|disk)|standby.*:cut",
    "Redis freezes": "redis",
    "A relay fails": "relay.*:(frozen|cut)|shard.*east|east.*shard",
    "A shard of the leader freezes": "leader_shard",
    "A site that the quorum does not need": f"/1/(east:frozen|{LEADER_EAST})",
}
"""The start of each row, and its cases. A case belongs to the first row that matches its name."""


def recorded() -> dict[str, str]:
    text = (ROOT / "benchmarks/proofs/lasting.txt").read_text()
    return dict(re.findall(r"^(\S+/[12]/\S*) \d+: (.*)$", text, re.MULTILINE))


def row_of(name: str) -> str:
    hub, quorum, fault = name.split("/")
    where, _, harm = fault.partition(":")
    fault = f"{where}:{ALIKE.get(harm, harm)}"
    # The word "relay" in a hub's name says nothing about the fault.
    name = f"{'alone' if hub.startswith('alone') else ''}/{quorum}/{fault}"
    return next(row for row, pattern in ROWS.items() if re.search(pattern, name))


def test_the_recorded_enumeration_is_complete_and_passed():
    results = recorded()
    assert list(results) == [str(case) for case in all_cases()]
    assert [name for name, result in results.items() if "FAILED" in result] == []


def test_each_row_gives_the_outcome_and_the_longest_pause_of_its_single_faults():
    results_by_row = defaultdict(list)
    for name, result in recorded().items():
        if name.count(":") == 1:
            results_by_row[row_of(name)].append(result)
    page = (ROOT / "docs/resilience.md").read_text()
    table = page.partition("| Lasting fault |")[2].partition("\n\n")[0].splitlines()[2:]
    assert len(table) == len(results_by_row)
    for row, results in results_by_row.items():
        (line,) = (x for x in table if x.startswith(f"| {row}"))
        _, happens, pause = (cell.strip() for cell in line.strip("|").split("|"))
        (outcome,) = {re.split(r",| \(", result)[0] for result in results}
        assert happens.startswith(OUTCOMES[outcome]), row
        pauses_s = [float(x) for x in re.findall(r"pause ([\d.]+) s", " ".join(results))]
        assert pause == (f"{math.ceil(max(pauses_s))} s" if pauses_s else ""), row

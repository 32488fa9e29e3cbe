"""Under faults that never heal, a fleet merges if it safely can, and otherwise says why not."""

import pytest
from click.testing import CliRunner

from synchronizer_server.core.handover import Relief
from synchronizer_server.core.health import verdict
from tests.simulation.harness.__main__ import main
from tests.simulation.harness.lasting.cases import Case, Party, all_cases
from tests.simulation.harness.lasting.run import run_case
from tests.simulation.harness.lasting.survival import Need, unmet_needs
from tests.support.tiers import for_release

NUM_BLOCKS = 40
BOTH = (Party.LEADER, Party.STANDBY)


def test_every_case_has_a_name_of_its_own_that_repeats_it():
    cases = all_cases()
    assert [Case.parse(str(x)) for x in cases] == cases
    assert len({(x.hub, x.num_sites, frozenset(x.faults), x.earlier) for x in cases}) == len(cases)


def test_every_set_of_cut_links_is_enumerated_up_to_a_swap_of_the_sites():
    swap = {Party.EAST: Party.WEST, Party.WEST: Party.EAST}
    found = set()
    for case in all_cases():
        if case.hub == "plain" and all(x.harm == "cut" for x in case.faults):
            links = [x.parties for x in case.faults]
            found.add(frozenset(map(frozenset, links)))
            found.add(frozenset(frozenset(swap.get(x, x) for x in link) for link in links))
    assert len(found) == 2**7


@pytest.mark.parametrize(
    ("name", "up_to_date", "leader_lacks", "standby_lacks"),
    [
        ("plain/1/leader:slow", BOTH, [], []),
        ("plain/1/leader:disk_full", BOTH, [Need.DISK], []),
        ("plain/1/leader:frozen", [Party.LEADER], [Need.PROCESS], [Need.ROUNDS]),
        ("plain/1/redis:frozen", BOTH, [], [Need.REDIS]),
        ("plain/1/redis:frozen,standby-to-leader:cut", BOTH, [Need.REDIS], [Need.REDIS]),
        ("plain/1/east-to-leader:cut", BOTH, [], []),
        ("plain/2/east-to-leader:cut", [Party.LEADER], [Need.QUORUM], []),
        ("shards/1/other_shard:disk_hung", BOTH, [Need.SHARD], []),
        ("shards/1/leader_shard-to-other_shard:cut", BOTH, [], []),
        ("relay/2/relay:frozen", BOTH, [], []),
    ],
)
def test_the_oracle_knows_what_each_synchronizer_lacks(
    name, up_to_date, leader_lacks, standby_lacks
):
    lacks = unmet_needs(Case.parse(name), up_to_date)
    assert lacks == {Party.LEADER: set(leader_lacks), Party.STANDBY: set(standby_lacks)}


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [
        (["leader:frozen"], "expected HUB/1/FAULTS"),
        (["plain/1/relay:frozen"], "choose another hub"),
        (["plain/1/east:disk_full"], "choose from frozen, slow, stalling"),
        (["plain/1/", "--shards"], "no other option"),
    ],
)
def test_the_command_refuses_a_case_that_cannot_be(arguments, remedy):
    result = CliRunner().invoke(main, ["--lasting", *arguments, "0"])
    assert result.exit_code == 2
    assert remedy in result.output


def test_a_standby_replaces_a_leader_that_hears_everything_but_can_only_reach_redis():
    name = "plain/1/leader-to-standby:cut,leader-to-east:cut,leader-to-west:cut"
    result = CliRunner().invoke(main, ["--lasting", name, "0"])
    assert result.exit_code == 0, result.output
    assert result.output.startswith(f"{name} 0: the standby takes over, pause ")


@pytest.mark.parametrize(
    "faults",
    ["east-to-leader:small_packets,west-to-leader:small_packets", "leader:disk_hung,east:starting"],
)
def test_a_standby_replaces_a_leader_that_answers_but_takes_no_push_or_join(faults):
    outcome = run_case(Case.parse(f"plain/2/{faults}"))
    assert (outcome.has_failed_over, outcome.problems) == (True, ()), outcome.end_state


@pytest.mark.parametrize(
    "name", ["plain/1/east-to-leader:slow", *for_release("relay/1/east-to-relay:slow")]
)
@pytest.mark.integration
def test_a_site_with_a_slow_link_is_merged_and_does_not_set_the_pace(name):
    outcome = run_case(Case.parse(name))
    assert not outcome.problems, outcome.end_state


@pytest.mark.parametrize("link", ["east-to-leader", *for_release("leader-to-east")])
@pytest.mark.integration
def test_a_link_that_loses_packets_and_slows_the_rounds_is_no_healthy_state(link):
    outcome = run_case(Case.parse(f"plain/2/{link}:lossy"))
    assert "warnings: LINK_SLOW" in outcome.end_state
    assert not outcome.problems


def test_the_oracle_notices_a_missing_handover_and_a_false_status(monkeypatch):
    monkeypatch.setattr(Relief, "is_wanted", lambda *_: False)
    monkeypatch.setattr(verdict, "_stalled", lambda *_: verdict.Verdict("healthy", "", ""))
    assert run_case(Case.parse("plain/1/leader:disk_hung")).problems == (
        "merging stops",
        "the status is healthy although merging has stopped",
    )


@pytest.mark.release
@pytest.mark.parametrize("block", range(NUM_BLOCKS))
def test_every_fleet_merges_if_it_safely_can_and_otherwise_says_why_not(block):
    outcomes = [run_case(case) for case in all_cases()[block::NUM_BLOCKS]]
    assert [str(x) for x in outcomes if x.problems] == []


def test_a_fleet_that_cannot_merge_names_the_cause():
    outcome = run_case(Case.parse("plain/1/redis:frozen,leader-to-standby:cut"))
    assert outcome.obstacles == "the leader lacks Redis, the standby lacks Redis"
    assert not outcome.problems, outcome.end_state

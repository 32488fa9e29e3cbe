"""``diloco run --sites``: which learner is in which site, and the relays' processes."""

import pytest

from decoupled_diloco.errors import Reason, UsageError
from diloco_fleet.commands import relay
from diloco_fleet.local.plan import make_plan
from diloco_fleet.local.settings import resolve_resumed
from diloco_fleet.run_files import RunFiles
from tests.support.fleet.plans import settled, with_program
from tests.support.messages import raises


@pytest.mark.parametrize("command", [(), ("python", "train.py")], ids=["trainer", "command"])
def test_learners_are_divided_in_order_and_each_site_has_a_relay(tmp_path, command):
    resolved = settled(num_learners=5, sites=2, shards=2, standby=True, command=command)
    environ = with_program(tmp_path) | {"DILOCO_SITE": "inherited"}
    plan = make_plan(resolved, RunFiles(tmp_path), environ)
    sites = [x.environment["DILOCO_SITE"] for x in plan.learners]
    assert sites == ["site-0"] * 3 + ["site-1"] * 2
    assert [(x.name, x.finishes) for x in plan.relays] == [("relay-0", False), ("relay-1", False)]
    flags = [relay.command.make_context("relay", list(x.command[4:])).params for x in plan.relays]
    assert [(x["site"], x["synchronizers"]) for x in flags] == [
        (site, plan.address) for site in ("site-0", "site-1")
    ]
    ports = [x["address"].rpartition(":")[2] for x in flags]
    ports += [x.environment["MASTER_PORT"] for x in plan.learners if command]
    assert len(set(ports)) == len(ports)


def test_fleet_has_no_sites_by_default(tmp_path):
    plan = make_plan(settled(), RunFiles(tmp_path), {})
    assert plan.relays == ()
    assert not any("DILOCO_SITE" in x.environment for x in plan.learners)


def test_resumed_run_keeps_its_sites_unless_they_are_given_again(tmp_path):
    stored = tmp_path / "config.toml"
    stored.write_text(settled(sites=2).to_toml())
    assert resolve_resumed({}, {}, None, stored).fleet.value.sites == 2
    assert resolve_resumed({"sites": 0}, {}, None, stored).fleet.value.sites == 0


def test_site_without_a_learner_is_refused():
    with raises(Reason.CONFIG_CONFLICT, "--sites", 3, 2, kind=UsageError):
        settled(num_learners=2, sites=3)

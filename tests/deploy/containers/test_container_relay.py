"""Learners train through their datacenter's relay, and around it while it is dead."""

from typing import Any

import pytest

from tests.deploy.containers.compose_fleet import ComposeFleet, require_containers, wait_for
from tests.deploy.containers.conftest import SETTINGS

require_containers()

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]


def site_a(fleet: ComposeFleet) -> dict[str, Any]:
    sites = wait_for(fleet.status, "a status")["status"].get("sites", [])
    return next((x for x in sites if x["name"] == "a"), {})


def wait_for_sums(fleet: ComposeFleet) -> None:
    def count() -> int:
        return int(site_a(fleet).get("num_sums", 0))

    before = count()
    wait_for(lambda: count() >= before + 5, "five more sums")


def incarnations(fleet: ComposeFleet) -> dict[str, Any]:
    return {name: known["incarnation"] for name, known in fleet.learners("live").items()}


@pytest.mark.parametrize("overlays", [(), ("shards",)], ids=["plain", "shards"])
def test_learners_outlive_their_relay_and_return_to_it(overlays: tuple[str, ...]) -> None:
    files = ":".join(f"compose/{name}.yaml" for name in ("compose", *overlays))
    # With this quorum, every round needs the learners behind the relay.
    fleet = ComposeFleet(
        **SETTINGS, COMPOSE_FILE=files, COMPOSE_PROFILES="relay-a", DILOCO_QUORUM=3, MAX_LEARNERS=2
    )
    fleet.compose("down", "--volumes", "--remove-orphans", "--timeout", "5")
    try:
        fleet.compose("up", "--detach", "--no-build", "--quiet-pull")
        fleet.wait_whole()
        assert len(fleet.containers("relay")) == 1
        wait_for_sums(fleet)
        before = incarnations(fleet)

        fleet.compose("kill", "relay-a")
        wait_for(lambda: not site_a(fleet).get("relays"), "the leader misses the relay")
        fleet.rises()

        fleet.compose("start", "relay-a")
        wait_for_sums(fleet)
        assert incarnations(fleet) == before
    finally:
        # Later tests lack the profile, so their `down` would leave it running.
        fleet.compose("rm", "--stop", "--force", "relay-a")

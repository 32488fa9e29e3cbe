"""The leader's status, metrics and warnings describe each site."""

import pytest

from benchmarks.harness.polling import until
from synchronizer_server.leader.sites import monitor
from synchronizer_server.leader.status import status_message
from tests.support.synchronizer.relay_kit import SITE, site_fleet, site_settings
from tests.support.synchronizer.scrapes import Scrape
from tests.support.synchronizer.shard_kit import NUM_FRAGMENTS

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]


def warnings_of(fleet):
    return [(x.reason, x.subject, x.resolved) for x in status_of(fleet).warnings]


def status_of(fleet):
    return status_message(fleet.replica.engine)


async def test_status_follows_a_site_through_the_loss_of_its_relays(tmp_path):
    async with site_fleet(tmp_path, num_relays=2) as fleet:
        engine = fleet.replica.engine
        await fleet.rounds(2)
        await until(lambda: fleet.site.bytes_down >= engine.totals.bytes_down["east-0"])
        status = status_of(fleet)
        (site,) = status.sites
        assert [x.site for x in status.learners] == [SITE, SITE, ""]
        assert (site.name, site.learners) == (SITE, ["east-0", "east-1"])
        assert (site.relayed, site.num_sums) == (True, 2)
        assert [x.state for x in site.relays] == ["serving", "spare"]
        assert 0 < site.bytes_up < 1.5 * status.learners[0].bytes_up
        assert 0 < site.bytes_down < 1.5 * status.learners[0].bytes_down
        scrape = Scrape(fleet.replica)
        assert scrape("diloco_site_relayed", site=SITE) == 1
        assert scrape("diloco_site_learners", site=SITE) == 2
        assert scrape("diloco_site_sums_total", site=SITE) == 2
        assert scrape("diloco_site_transfer_bytes_total", site=SITE, leg="push") == site.bytes_up
        assert warnings_of(fleet) == []

        await fleet.stop_relays()
        await until(lambda: not fleet.site.relays)
        await fleet.rounds(1)
        (later,) = status_of(fleet).sites
        assert (later.relayed, later.num_sums, list(later.relays)) == (False, 2, [])
        assert later.bytes_up > site.bytes_up
        assert warnings_of(fleet) == [("RELAY_LOST", f"site {SITE}", False)]

        fleet.start_relay()
        await fleet.relayed()
        await fleet.rounds(1)
        assert warnings_of(fleet) == [("RELAY_LOST", f"site {SITE}", True)]


async def test_a_restarted_learner_is_not_taken_for_a_lost_relay(tmp_path):
    """Its previous process once got updates from the hub, and the new one has reported nothing."""
    run = site_settings(num_learners=2, quorum=1)
    async with site_fleet(tmp_path, run, num_relays=0, names=("hub", "east-0")) as fleet:
        await fleet.step_until(lambda: fleet.site.sent_directly.get("east-0"))
        fleet.start_relay()
        await fleet.relayed()
        await fleet.step_until(lambda: status_of(fleet).sites[0].relayed)
        goal = fleet.replica.committed + 2
        await fleet.step_until(lambda: fleet.replica.committed >= goal)

        await fleet.learners.pop().__aexit__(None, None, None)
        await until(lambda: "east-0" not in fleet.replica.engine.streams)
        await fleet.join("east-0")
        fleet.learners.pop()  # It is still compiling its model.
        goal = fleet.replica.committed + 2
        await fleet.step_until(lambda: fleet.replica.committed >= goal)
        assert warnings_of(fleet) == []


@pytest.mark.parametrize(
    ("names", "remedy"),
    [(("hub", "west-0", "west-1"), "DILOCO_SITE"), (("hub", "east-0", "east-1"), "--advertise")],
)
async def test_a_relay_that_serves_no_learner_is_warned_of(tmp_path, monkeypatch, names, remedy):
    monkeypatch.setattr(monitor, "_UNUSED_AFTER_S", 0.0)
    monkeypatch.setattr(monitor, "_UNUSED_AFTER_SYNCS", 1 / NUM_FRAGMENTS)
    async with site_fleet(tmp_path, num_relays=0, names=names) as fleet:
        await fleet.rounds(1)
        assert warnings_of(fleet) == [], "a site needs no relay"
        fleet.start_relay(advertise="relay.invalid:50071")  # Without TLS, no learner may dial it.
        await fleet.relayed()
        await fleet.rounds(2)
        assert warnings_of(fleet) == [("RELAY_UNUSED", f"site {SITE}", False)]
        assert remedy in status_of(fleet).warnings[0].message
        (site,) = status_of(fleet).sites
        totals = fleet.replica.engine.totals
        assert not site.relayed
        assert site.bytes_down == sum(totals.bytes_down[x] for x in site.learners)

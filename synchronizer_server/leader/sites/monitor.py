"""Journals which learners are in each site, and warns of a relay that is lost or unused."""

from collections.abc import Iterable
from typing import Final

from decoupled_diloco.errors import Reason
from synchronizer_server.core.roster import Learner
from synchronizer_server.leader.sites.routing import Site, Sites
from synchronizer_server.leader.term import LeaderTerm

_UNUSED_AFTER_S: Final = 60.0
_UNUSED_AFTER_SYNCS: Final = 2


def learners_by_site(roster: Iterable[Learner], sites: Sites) -> dict[Site, list[Learner]]:
    """Returns every site with the learners that name it, both in the order of their names."""
    found: dict[Site, list[Learner]] = {}
    for learner in sorted((x for x in roster if x.site), key=lambda x: x.learner_id):
        if (site := sites.of(learner.learner_id)) is not None:
            found.setdefault(site, []).append(learner)
    return {site: found.get(site, []) for site in sites}


class SiteMonitor:
    """Checks the sites of one term after each round, since only rounds use their links."""

    def __init__(self, term: LeaderTerm, sites: Sites) -> None:
        self._term = term
        self._state = term.state
        self._sites = sites
        self._journaled: dict[Site, list[str]] = {}
        self._is_named: dict[Site, bool] = {}
        self._were_relayed: set[Site] = set()
        self._unused_since: dict[Site, tuple[float, int]] = {}

    def on_published(self) -> None:
        """Updates the journal and the warnings after a round is published."""
        roster = self._state.roster
        found = {}
        for site, learners in learners_by_site(roster.recent(), self._sites).items():
            if (ids := [x.learner_id for x in learners]) != self._journaled.get(site):
                self._journaled[site] = ids
                every_id = [x.learner_id for x in learners_by_site(roster, self._sites)[site]]
                self._term.journal.write("site", site=site.name, learners=every_id)
                self._is_named[site] = bool(every_id)
            found[Reason.RELAY_LOST, f"site {site.name}"] = self._why_lost(site, learners)
            found[Reason.RELAY_UNUSED, f"site {site.name}"] = self._why_unused(site, learners)
        messages = {key: why for key, why in found.items() if why}
        self._term.warnings.keep_open((Reason.RELAY_LOST, Reason.RELAY_UNUSED), messages)

    def _why_lost(self, site: Site, learners: list[Learner]) -> str:
        if site.uses_relays(learners):
            self._were_relayed.add(site)
        # Until a learner has reported a step, we cannot tell whether it uses the relay.
        elif site in self._were_relayed and any(x.live and x.stepped for x in learners):
            return (
                "its relay is gone, silent or out of its learners' reach, so its link carries the "
                "payloads of every learner. Restart the relay, or check its --advertise; the "
                "learners return to it by themselves"
            )
        return ""

    def _why_unused(self, site: Site, learners: list[Learner]) -> str:
        state = self._state
        is_away = self._is_named[site] and not any(x.live for x in learners)
        if is_away or not site.relays or any(x.info.bytes_copied for x in site.relays.values()):
            self._unused_since.pop(site, None)
            return ""
        since, step = self._unused_since.setdefault(site, (state.now, state.committed))
        num_syncs = (state.committed - step) / state.num_fragments
        if state.now - since < _UNUSED_AFTER_S or num_syncs < _UNUSED_AFTER_SYNCS:
            return ""
        relay = f"its relay at {', '.join(sorted(site.relays))}"
        if learners:
            return (
                f"no learner has fetched an update from {relay}. Check that they reach that "
                "address, which the relay's --advertise sets"
            )
        return (
            f"no learner names this site, so {relay} is idle. Give the learners' DILOCO_SITE and "
            "the relay's --site the same name"
        )

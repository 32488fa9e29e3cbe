"""Rounds are damped after an outage and in a shrunken fleet, and never in a healthy one."""

import math
from collections import Counter

import pytest

from decoupled_diloco.values.versions import Incarnation, Version
from synchronizer_server.core.damping import Damper
from synchronizer_server.core.records import AccountRecord, ContributionRecord, DrainRecord
from synchronizer_server.core.rounds import Round
from synchronizer_server.core.state import Restored, new_state
from tests.support.run_settings import paper_settings

H, P, LIFE = 12, 4, Incarnation(1, 1)
UNDAMPED = [1.0] * P


class PlannedLearners:
    """Planned learners, of which ``names`` have contributed ``sizes`` tokens per sync."""

    def __init__(self, names="ab", sizes=(), planned=8):
        self.sizes = dict(zip(names, sizes, strict=False))
        self.planned = planned
        self.names, self.global_step, self.local_steps = names, 0, Counter()
        self.restart()

    def restart(self, drained=""):
        restored = Restored(
            global_step=self.global_step, versions=(), quorum=1, local_steps={},
            incarnations=dict.fromkeys(self.names, LIFE),
            shards={name: shard for shard, name in enumerate(self.names)},
            tokens_merged=dict.fromkeys(self.names, 1),
            accounts={x: AccountRecord(tokens_per_sync=size) for x, size in self.sizes.items()},
            drains=tuple(DrainRecord(learner_id=x, reason="done", has_left=True) for x in drained),
        )  # fmt: skip
        settings = paper_settings(num_learners=self.planned, num_fragments=P, sync_interval=H)
        self.damper = Damper(new_state(settings, term=1, num_fragments=P, restored=restored, now=0))

    def round(self, lengths, live=()):
        self.global_step = t = self.global_step + 1
        round_ = Round(global_step=t, fragment=t % P, opened_at=0, startup=False, live=tuple(live))
        for name, length in lengths.items():
            self.local_steps[name, t % P] += (steps := length * H)
            base, local_step = Version(1, max(t - P, 0), b""), self.local_steps[name, t % P]
            push = ContributionRecord(name, LIFE, base, local_step, steps, steps, steps)
            round_.accepted[name] = push
        return self.damper.on_full(round_)

    def syncs(self, count=1, live=(), **lengths):
        """Returns the factors of the rounds, given each learner's push length in H."""
        return [self.round(lengths, live) for _ in range(count * P)]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("a", "b"), [(1, 1), (1, 10), (30, 30)], ids=["even", "fast", "slow link"])
@pytest.mark.parametrize("outage", [1, 4, 100])
def test_only_pushes_far_above_their_usual_length_are_damped(a, b, outage, restarts):
    fleet = PlannedLearners()
    assert fleet.syncs(50, a=a, b=b) == 50 * UNDAMPED
    if restarts:
        fleet.restart()
    assert fleet.syncs(a=outage * a, b=outage * b) == pytest.approx([outage**-0.5] * P, rel=0.01)
    assert fleet.syncs(9, a=a, b=b) == 9 * UNDAMPED


def test_leader_that_restarts_during_the_long_pushes_damps_the_rest():
    fleet = PlannedLearners()
    fleet.syncs(20, a=1)
    for _ in range(P):
        fleet.restart()
        assert fleet.round({"a": 100}) == pytest.approx(0.1, rel=0.03)


def test_uneven_link_and_fast_newcomer_are_not_damped():
    fleet = PlannedLearners()
    assert {fleet.round({"a": x}) for x in [1, 1, 7, 2, 1, 5] * 10} == {1.0}
    assert fleet.syncs(9, a=1, b=20) == 9 * UNDAMPED


def test_short_push_of_a_restarted_learner_does_not_hide_an_outage():
    fleet = PlannedLearners()
    fleet.syncs(3, a=1, b=1)
    assert fleet.syncs(a=100, b=1) == pytest.approx([101 / 1001] * P)


def test_series_of_outages_stays_damped():
    fleet = PlannedLearners()
    fleet.syncs(9, a=1)
    assert max(fleet.syncs(8, a=100)) < 0.15


def test_lasting_slowdown_becomes_usual():
    fleet = PlannedLearners()
    fleet.syncs(9, a=1)
    assert fleet.syncs(6, a=4) == [0.5] * 4 * P + 2 * UNDAMPED


def test_fleet_is_damped_while_less_than_half_of_it_is_live():
    fleet = PlannedLearners("abcdefgh")
    assert fleet.syncs(live="abcd", a=1) == UNDAMPED
    assert fleet.syncs(20, live="a", a=1) == [math.sqrt(1 / 8)] * 20 * P
    assert fleet.syncs(live="abcdefgh", a=1) == UNDAMPED


@pytest.mark.parametrize(
    ("sizes", "live", "factor"),
    [
        pytest.param((100, 700), "a", math.sqrt(1 / 8), id="the large site is lost"),
        pytest.param((700, 100), "a", 1, id="the small site is lost"),
        pytest.param((900, 100, 100, 100), "a", 1, id="most learners but few tokens are lost"),
        pytest.param((100, 100, 1400), "ab", math.sqrt(1 / 8), id="few learners but most tokens"),
        pytest.param((100, 120), "a", 1, id="one of two similar sites is lost"),
    ],
)
def test_shrunken_fleet_is_measured_in_tokens(sizes, live, factor):
    fleet = PlannedLearners("abcd"[: len(sizes)], sizes, planned=len(sizes))
    assert fleet.syncs(live=live, a=1) == [factor] * P


def test_large_guest_of_a_complete_fleet_is_not_missed():
    assert PlannedLearners("abc", (100, 100, 1400), planned=2).syncs(live="ab", a=1) == UNDAMPED


def test_learners_that_never_came_or_were_not_planned_are_not_missed():
    assert PlannedLearners("a").syncs(a=1) == UNDAMPED
    assert PlannedLearners("abcdefghijklmnop").syncs(live="abcd", a=1) == UNDAMPED


@pytest.mark.parametrize(("drained", "factor"), [("bcdefgh", 1), ("cdefgh", 1), ("efgh", 0.5)])
def test_drained_learners_are_not_missed(drained, factor):
    fleet = PlannedLearners("abcdefgh")
    fleet.restart(drained)
    assert fleet.syncs(live="a", a=1) == [factor] * P

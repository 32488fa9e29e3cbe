"""When rounds wait for a standby outside the in-sync set, and when one counts as slow."""

import itertools
import math
from collections import deque

import pytest

from synchronizer_server.core.replication import Release, ReplicationCore, WriteInSync
from synchronizer_server.core.slowness import Slowdown, SlowMeter
from synchronizer_server.core.standby_pace import FIRST_PAUSE_S, MAX_AWAITED_ROUNDS

ROUND_S, TIMEOUT_S, TICK_S = 0.5, 3.0, 0.125
ME, STANDBY = "me", "standby"


class Hub:
    """A leader that persists a round whenever one is due, and a standby on a link.

    Attributes:
        transfer_s: how long a record occupies the link.
        latency_s: the time from then until its acknowledgement arrives.
        changes: when the standby entered or left the in-sync set.
    """

    def __init__(self, *, lag=0, transfer_s=0.0, latency_s=0.0, mode="one", drops_slow=False):
        self.transfer_s, self.latency_s = transfer_s, latency_s
        self.num_unsafe = 0
        self.now = self._due_at = self._free_at = 0.0
        self.holds_lease = True
        self.changes = []
        self._acks = deque()
        self._is_waiting = False
        self.core = ReplicationCore(
            mode=mode, store_id=ME, ack_timeout_s=TIMEOUT_S, position=100,
            published=100, round_s=ROUND_S, drops_slow=drops_slow,
        )  # fmt: skip
        self._call(self.core.begin)
        self._call(self.core.on_connected, STANDBY)
        self._call(self.core.on_acked, STANDBY, 100 - lag)
        for global_step in range(101 - lag, 101):
            self._send(global_step)

    @property
    def pace(self):
        return self.core.standbys[STANDBY].pace

    def run(self, seconds):
        """Returns the pace of the rounds in that time."""
        published, end = self.core.published, self.now + seconds
        while self.now < end:
            self.now += TICK_S
            while self._acks and self._acks[0][0] <= self.now:
                self._call(self.core.on_acked, STANDBY, self._acks.popleft()[1])
            self._call(self.core.advance)
            if not self._is_waiting and self.now >= self._due_at:
                self._is_waiting, self._due_at = True, self.now + ROUND_S
                self._send(self.core.position + 1)
                self._call(self.core.on_persisted, self.core.position + 1)
        return (self.core.published - published) * ROUND_S / seconds

    def _send(self, global_step):
        self._free_at = max(self._free_at, self.now) + self.transfer_s
        self._acks.append((self._free_at + self.latency_s, global_step))

    def _call(self, method, *arguments):
        for effect in method(*arguments, lease_held=self.holds_lease, now=self.now):
            if isinstance(effect, Release):
                self._is_waiting = False
                self.num_unsafe += not effect.safe
            elif isinstance(effect, WriteInSync):
                if (STANDBY in effect.standby_ids) != len(self.changes) % 2:
                    self.changes.append(self.now)
                self._call(self.core.on_written, effect.standby_ids, True)


@pytest.mark.parametrize("mode", ["one", "one-or-degrade"])
def test_standby_that_keeps_pace_but_never_has_the_newest_round_enters_the_set(mode):
    hub = Hub(lag=10, transfer_s=ROUND_S / 1.5, latency_s=ROUND_S, mode=mode)
    assert hub.run(10) == 1, "no round waits while it gains"
    hub.run(20)
    assert (len(hub.changes), hub.core.members, hub.num_unsafe) == (1, {STANDBY}, 0)


@pytest.mark.parametrize(
    ("lag", "transfer_s"), [(1, 2 * ROUND_S), (MAX_AWAITED_ROUNDS + 2, ROUND_S)]
)
def test_no_round_waits_for_a_standby_that_falls_behind_or_stays_far(lag, transfer_s):
    hub = Hub(lag=lag, transfer_s=transfer_s)
    assert (hub.run(100), hub.changes) == (1, [])


def test_awaited_standby_that_falls_silent_holds_the_round_for_a_bounded_time():
    hub = Hub(lag=6, transfer_s=ROUND_S)
    while not hub.pace.is_awaited:
        hub.run(TICK_S)
    hub._acks.clear()
    hub.latency_s = math.inf
    assert hub.run(TIMEOUT_S) == 0
    hub.run(7 * ROUND_S)
    assert (hub.run(10), hub.changes) == (1, [])


def test_standby_that_is_overdue_whenever_it_is_in_the_set_enters_ever_more_rarely():
    hub = Hub(lag=1, latency_s=TIMEOUT_S + 1)
    assert hub.run(500) > 0.9
    entries = hub.changes[::2]
    gaps = [later - earlier for earlier, later in itertools.pairwise(entries)]
    assert [gap // FIRST_PAUSE_S for gap in gaps] == [1, 2, 4]


def test_slow_standby_keeps_its_place_by_default():
    hub = Hub(latency_s=2.0)
    assert hub.run(100) == pytest.approx(0.25, abs=0.01)
    assert (hub.pace.meter.slowdown, hub.changes) == (Slowdown(2.0, 0.75), [0.0])


def test_dropped_standby_stays_out_until_it_passes_a_trial():
    hub = Hub(latency_s=2.0, drops_slow=True)
    hub.run(15)
    assert (hub.pace.dropped_for, hub.core.members) == (Slowdown(2.0, 0.75), set())
    hub._call(hub.core.on_lost, STANDBY)
    hub._call(hub.core.on_connected, STANDBY)
    assert hub.run(300) > 0.9, "two trials fail"
    hub.latency_s = 0.0
    hub.run(FIRST_PAUSE_S)
    assert len(hub.changes) == 2, "the third pause has not ended"
    hub.run(3 * FIRST_PAUSE_S)
    assert (len(hub.changes), hub.pace.dropped_for, hub.core.members) == (3, None, {STANDBY})


def test_no_standby_is_dropped_without_the_lease():
    hub = Hub(latency_s=2.0, drops_slow=True)
    hub.holds_lease = False
    hub.run(30)
    assert (hub.pace.meter.slowdown, hub.core.members) == (Slowdown(2.0, 0.75), {STANDBY})


def test_link_that_needs_most_of_a_long_round_keeps_its_standby_in_sync():
    hub = Hub(latency_s=math.inf)
    hub.core.round_s = 20.0
    for _ in range(15):
        hub.run(1)
        hub.core.on_progressed(STANDBY, int(1e5 * hub.now), now=hub.now)
    assert hub.core.members == {STANDBY}


def verdict(meter, waits_s, *, interval_s, round_s):
    now = meter._last_at or 0.0
    for wait_s in waits_s:
        now += max(interval_s, wait_s)
        meter.add_round(wait_s, round_s=round_s, now=now)
    return meter.slowdown


@pytest.mark.parametrize(
    ("waits_s", "interval_s", "round_s"),
    [
        ([50.0] * 20, 60.0, 60.0),
        ([0.1] * 100, 0.1, 0.01),
        ([0.5] * 20, 2.0, 0.5),
        ([0.0, 0.0, 0.0, 30.0, 0.0, 0.0], 1.0, 1.0),
    ],
    ids=["long rounds on time", "tiny steps", "slow for another reason", "hiccup"],
)
def test_a_wait_that_does_not_set_the_pace_is_no_slowdown(waits_s, interval_s, round_s):
    assert verdict(SlowMeter(), waits_s, interval_s=interval_s, round_s=round_s) is None


def test_verdict_does_not_flicker_at_the_threshold():
    meter = SlowMeter()
    verdicts = [verdict(meter, [x] * 11, interval_s=x, round_s=1.0) for x in (1.2, 1.3, 1.2, 1.1)]
    assert [x is not None for x in verdicts] == [False, True, True, False]

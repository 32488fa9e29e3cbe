"""Learner recovery: choosing a donor, replacing it, and giving up."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decoupled_diloco.errors import Reason
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import effects as ef
from synchronizer_server.core import events as ev
from synchronizer_server.core.recovery import MAX_DONORS
from tests.support.core.script import ACTIONS, Script, only, settings, trace_line

P = 4


class Bench(Script):
    """A warm fleet in which every learner has reported that it has everything."""

    def __init__(self, *names: str, **changes: object) -> None:
        super().__init__(settings(num_learners=len(names), **changes))
        self.warm(*names)
        self.auto = set(ACTIONS)
        for name in names:
            self.has(name, self.versions_now)

    def join(self, name: str, site: str = "") -> list[ef.Effect]:
        """Also beyond the planned number."""
        before = self.lives.get(name)
        self.lives[name] = Incarnation(1, 1 if before is None else before.number + 1)
        return self.feed(
            ev.LearnerJoined(
                learner_id=name, incarnation=self.lives[name], shard=ord(name[0]), site=site
            )
        )

    @property
    def versions_now(self) -> tuple[int, ...]:
        lineage = self.core.state.lineage
        return tuple(lineage.current(f).global_step for f in range(P))

    def has(self, name: str, known: tuple[int, ...]) -> list[ef.Effect]:
        """It reports a step with these versions applied."""
        self.steps[name] = self.steps.get(name, 0) + 1
        return self.feed(
            ev.StepReported(
                learner_id=name,
                incarnation=self.lives[name],
                local_step=self.steps[name],
                num_steps=1,
                num_tokens=1,
                known_global_steps=known,
            )
        )

    def ask(self, name: str, recovery_id: str = "", **changes: object) -> list[str]:
        event = {
            "recovery_id": recovery_id or f"for {name}",
            "learner_id": name,
            "incarnation": self.lives[name],
            "known_global_steps": self.versions_now,
        }
        return news(self.feed(ev.RecoveryAsked(**(event | changes))))

    def progress(self, recovery_id: str, donor: str, **how: bool) -> list[str]:
        return news(
            self.feed(ev.DonationProgressed(recovery_id=recovery_id, learner_id=donor, **how))
        )

    def fail(self, recovery_id: str, donor: str, reason: Reason = Reason.TRUNCATED) -> list[str]:
        return news(
            self.feed(
                ev.DonationFailed(
                    recovery_id=recovery_id, learner_id=donor, reason=reason, message="broke"
                )
            )
        )

    def pass_steps(self, count: int, *names: str) -> list[str]:
        """Merges ``count`` rounds."""
        found: list[str] = []
        until = self.core.state.committed + count
        while self.core.state.committed < until:
            found += news(self.report(*names)) + news(self.advance(0.1))
        return found

    def pass_time(self, seconds: float) -> list[str]:
        """Lets time pass while every learner sends heartbeats."""
        found: list[str] = []
        for _ in range(10):
            found += news(self.advance(seconds / 10))
            self.heard(*self.lives)
        return found

    def waiting(self) -> dict[str, str]:
        waits = self.core.waits(self.now)
        return {w.subject: w.reason for w, _ in waits if w.subject.startswith("recovery")}


def news(effects: list[ef.Effect]) -> list[str]:
    kinds = (ef.AskDonor, ef.DropDonor, ef.EndRecovery)
    return [trace_line(e) for e in effects if isinstance(e, kinds)]


def test_a_learner_gets_the_state_of_one_that_has_every_version() -> None:
    bench = Bench("a", "b")
    bench.up("c")
    effects = bench.feed(
        ev.RecoveryAsked(
            recovery_id="r",
            learner_id="c",
            incarnation=bench.lives["c"],
            known_global_steps=bench.versions_now,
        )
    )
    (asked,) = only(effects, ef.AskDonor)
    assert (asked.learner_id, asked.recipient_id) == ("a", "c")
    assert asked.incarnation == bench.lives["a"]
    assert asked.known_global_steps == bench.versions_now
    assert bench.waiting() == {"recovery of c": "donor_copy"}
    assert bench.progress("r", "a") == []
    assert bench.waiting() == {"recovery of c": "transfer"}
    assert bench.progress("r", "a", is_whole=True) == []
    assert bench.waiting() == {"recovery of c": "delivery"}
    bench.feed(ev.RecoveryEnded(recovery_id="r"))
    assert bench.waiting() == {}


def joining_site() -> Bench:
    """Learner c of a relayed site recovers from a, while its neighbour d has yet to ask."""
    bench = Bench("a", "b")
    for name in "cd":
        bench.join(name, site="east")
        bench.open(name)
    bench.ask("c", site="east")
    return bench


def deliver_to_c(bench: Bench) -> list[str]:
    found = bench.progress("for c", "a", is_whole=True)
    return found + news(bench.feed(ev.RecoveryEnded(recovery_id="for c")))


@pytest.mark.parametrize("asks_late", [False, True])
def test_a_site_waits_for_the_neighbour_that_brings_the_state(asks_late: bool) -> None:
    bench = joining_site()
    if asks_late:
        assert deliver_to_c(bench) + bench.ask("d", site="east") == []
    else:
        assert bench.ask("d", site="east") + deliver_to_c(bench) == []
    (asked,) = only(bench.has("c", bench.versions_now), ef.AskDonor)
    assert (asked.learner_id, asked.recipient_id) == ("c", "d")


def test_the_wait_for_a_neighbours_first_step_lasts_about_one_transfer() -> None:
    bench = joining_site()
    timeout_s = bench.core.state.settings.heartbeat_timeout_s
    bench.ask("d", site="east")
    for _ in range(8):
        assert bench.pass_time(timeout_s / 4) + bench.progress("for c", "a") == []
    assert deliver_to_c(bench) + bench.pass_time(2.9 * timeout_s) == []
    bench.pass_time(0.2 * timeout_s)
    assert bench.waiting() == {"recovery of d": "donor_copy"}


def test_a_neighbour_whose_recovery_breaks_is_not_awaited() -> None:
    bench = joining_site()
    bench.ask("d", site="east")
    bench.feed(ev.RecoveryEnded(recovery_id="for c"))
    assert bench.waiting() == {"recovery of d": "donor_copy"}


@pytest.mark.parametrize("site", ["", "west"])
def test_other_sites_wait_for_no_neighbour(site: str) -> None:
    bench = joining_site()
    bench.ask("d", site=site)
    assert bench.waiting()["recovery of d"] == "donor_copy"


def test_there_is_no_donor_before_the_first_merge() -> None:
    bench = Script(settings())
    bench.up("a", "b")
    bench.seed("a")
    event = ev.RecoveryAsked(
        recovery_id="r", learner_id="b", incarnation=bench.lives["b"], known_global_steps=(0,) * P
    )
    assert news(bench.feed(event)) == ["end recovery r: NO_DONOR"]


def test_donors_are_ranked_by_versions_then_by_fewest_donations() -> None:
    bench = Bench("a", "b", "c")
    bench.auto.clear()
    for name in "abc":
        bench.has(name, (0,) * P if name == "a" else bench.versions_now)
    bench.up("x", "y", "z")
    assert bench.ask("x") == ["ask b to give to x"]
    bench.progress("for x", "b", is_whole=True)
    assert bench.ask("y") == ["ask c to give to y"]
    bench.progress("for y", "c", is_whole=True)
    assert bench.ask("z") == ["ask b to give to z"]


def test_recovering_untrained_or_disconnected_learner_is_no_donor() -> None:
    bench = Bench("a", "b")
    bench.up("new")
    bench.close("a")
    assert bench.ask("b") == ["end recovery for b: NO_DONOR"]
    bench.open("a")
    assert bench.ask("b", "second") == ["ask a to give to b"]
    assert bench.ask("a") == ["end recovery for a: NO_DONOR"]


def test_a_donor_gives_to_one_at_a_time_and_the_next_waits_its_turn() -> None:
    bench = Bench("a")
    bench.up("x", "y")
    assert bench.ask("x") == ["ask a to give to x"]
    assert bench.ask("y") == []
    assert bench.waiting() == {"recovery of x": "donor_copy", "recovery of y": "donor"}
    assert bench.progress("for x", "a") == []
    assert bench.progress("for x", "a", is_whole=True) == ["ask a to give to y"]


@pytest.mark.parametrize(
    "how", ["dies", "declines", "joins anew", "stalls", "stalls in the middle"]
)
def test_the_next_donor_is_asked_where_one_fails(how: str) -> None:
    bench = Bench("a", "b")
    bench.up("x")
    bench.ask("x")
    match how:
        case "dies":
            found = news(bench.close("a"))
        case "declines":
            found = bench.fail("for x", "a", Reason.NO_DONOR)
        case "joins anew":
            found = news(bench.join("a"))
        case _:
            if how == "stalls in the middle":
                bench.progress("for x", "a")
            found = bench.pass_time(5.1)
    reason = {"declines": "NO_DONOR", "dies": "LEARNER_GONE", "joins anew": "LEARNER_GONE"}
    dropped = f"take no more from a: {reason.get(how, 'NO_PROGRESS')}"
    assert found[:2] == [dropped, "ask b to give to x"]
    if how == "joins anew":
        return
    # Further messages from the first donor change nothing.
    assert bench.fail("for x", "a") == []
    assert bench.progress("for x", "a", is_whole=True) == []


def test_recovery_fails_after_the_maximum_number_of_donors() -> None:
    names = "abcdefg"
    bench = Bench(*names)
    bench.up("x")
    bench.ask("x")
    found = [bench.fail("for x", donor) for donor in names[:MAX_DONORS]]
    last = names[MAX_DONORS - 1]
    assert found[0] == ["take no more from a: TRUNCATED", "ask b to give to x"]
    assert found[-1] == [f"take no more from {last}: TRUNCATED", "end recovery for x: NO_DONOR"]
    assert bench.waiting() == {}


def test_recovery_that_progresses_outlasts_h_global_steps() -> None:
    bench = Bench("a", "b")
    bench.up("x")
    bench.ask("x")
    for _ in range(3 * bench.settings.sync_interval):
        assert bench.pass_steps(1, "a", "b") == []
        bench.progress("for x", "a")
    assert bench.waiting() == {"recovery of x": "transfer"}


def test_copying_donor_is_kept_until_its_notices_stop() -> None:
    bench = Bench("a", "b")
    bench.up("x")
    bench.ask("x")
    for _ in range(100):
        assert bench.progress("for x", "a", is_copying=True) == []
        assert bench.pass_time(bench.settings.heartbeat_interval_s) == []
    assert bench.waiting() == {"recovery of x": "donor_copy"}
    assert bench.pass_time(5.0) == ["take no more from a: NO_PROGRESS", "ask b to give to x"]


def test_a_recipient_that_does_not_read_ends_it_and_no_donor_is_blamed() -> None:
    for how in ({"is_blocked": True}, {"is_whole": True}):
        bench = Bench("a", "b")
        bench.up("x")
        bench.ask("x")
        bench.progress("for x", "a", **how)
        assert bench.pass_time(5.1) == ["end recovery for x: NO_PROGRESS"]


def test_a_recipient_that_joins_anew_or_asks_again_ends_the_recovery_before() -> None:
    bench = Bench("a", "b")
    bench.up("x")
    bench.ask("x", "first")
    assert bench.ask("x", "second") == [
        "end recovery first: RECOVERY_VOID",
        "ask b to give to x",
    ]
    assert news(bench.join("x")) == ["end recovery second: FENCED"]


def test_events_of_ended_or_unknown_recoveries_are_ignored() -> None:
    bench = Bench("a", "b")
    bench.up("x")
    assert bench.fail("nothing", "a") == []
    assert bench.progress("nothing", "a") == []
    assert news(bench.feed(ev.RecoveryEnded(recovery_id="nothing"))) == []
    bench.ask("x")
    bench.feed(ev.RecoveryEnded(recovery_id="for x"))
    assert bench.fail("for x", "a") == []


ACTS = st.lists(
    st.tuples(
        st.sampled_from(
            ["ask", "fail", "progress", "whole", "end", "close", "open", "join", "advance", "step"]
        ),
        st.integers(0, 4),
    ),
    max_size=40,
)


class Story:
    """The state after a sequence of random actions, checked at every effect."""

    NAMES = "abcde"

    def __init__(self) -> None:
        self.bench = Bench(*self.NAMES)
        self.asked: set[str] = set()
        self.ended: set[str] = set()
        self.giving: dict[str, str] = {}

    def look(self, effects: list[ef.Effect]) -> None:
        for effect in effects:
            if isinstance(effect, ef.AskDonor):
                assert effect.recovery_id in self.asked - self.ended
                assert effect.learner_id != effect.recipient_id
                roster = self.bench.core.state.roster
                assert roster.current(effect.learner_id, effect.incarnation) is not None
                assert effect.learner_id not in self.giving.values()
                self.giving[effect.recovery_id] = effect.learner_id
            elif isinstance(effect, ef.DropDonor):
                assert self.giving.pop(effect.recovery_id) == effect.learner_id
            elif isinstance(effect, ef.EndRecovery):
                assert effect.recovery_id in self.asked - self.ended
                self.ended.add(effect.recovery_id)
                self.giving.pop(effect.recovery_id, None)

    def feed(self, event: ev.Event) -> None:
        self.look(self.bench.feed(event))

    def act(self, act: str, index: int) -> None:
        name, bench = self.NAMES[index], self.bench
        match act:
            case "ask":
                recovery_id = f"r{len(self.asked)}"
                self.asked.add(recovery_id)
                self.feed(
                    ev.RecoveryAsked(
                        recovery_id=recovery_id,
                        learner_id=name,
                        incarnation=bench.lives[name],
                        known_global_steps=bench.versions_now,
                    )
                )
            case "close":
                self.look(bench.close(name))
            case "open":
                self.look(bench.open(name))
            case "join":
                self.look(bench.join(name) + bench.open(name))
            case "advance":
                self.look(bench.advance(0.5 * index))
            case "step":
                self.look(bench.has(name, bench.versions_now))
            case _:
                self.act_on_one(act, index)

    def act_on_one(self, act: str, index: int) -> None:
        """Applies an action to one of the recoveries in progress."""
        under_way = sorted(self.asked - self.ended)
        if not under_way:
            return
        one = under_way[index % len(under_way)]
        donor = self.giving.get(one, self.NAMES[index])
        match act:
            case "fail":
                reason = Reason.CORRUPT
                self.feed(
                    ev.DonationFailed(recovery_id=one, learner_id=donor, reason=reason, message="")
                )
            case "progress":
                self.feed(ev.DonationProgressed(recovery_id=one, learner_id=donor))
            case "whole" if self.giving.pop(one, None) is not None:
                self.feed(ev.DonationProgressed(recovery_id=one, learner_id=donor, is_whole=True))
            case "end":
                self.giving.pop(one, None)
                self.ended.add(one)
                self.feed(ev.RecoveryEnded(recovery_id=one))


@given(ACTS)
def test_every_recovery_ends_or_has_a_wait_reason(acts) -> None:
    story = Story()
    for act, index in acts:
        story.act(act, index)
    # Without further events, timeouts end every recovery that a donor or recipient blocks.
    story.look(story.bench.advance(200.0))
    assert story.asked <= story.ended
    assert story.bench.waiting() == {}

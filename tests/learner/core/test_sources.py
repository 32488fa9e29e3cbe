"""The ranking of the sources of optimizer state. checkpoint/test_sources.py has it in a fleet."""

import pytest

from learner_client.core.sources import Download, Offer, StateSource, Wait, best_source

OFFERS = {source.name.lower(): Offer(source, 50, 50) for source in StateSource} | {
    "current": Offer(StateSource.OWN, 50, 50, age_syncs=9.9),
    "borrowed": Offer(StateSource.OTHER, 50, 50, age_syncs=0),
    "young": Offer(StateSource.PEER, num_global_steps=49),
    "recent": Offer(StateSource.OWN, 50, 50, age_syncs=10),
    "old": Offer(StateSource.OWN, 50, 50, age_syncs=30),
    "distant": Offer(StateSource.PEER, wait=Wait(30, 5)),
    "large": Offer(StateSource.PEER, wait=Wait(300, 1.5)),
    "quick": Offer(StateSource.PEER, wait=Wait(5, 50)),
    "warmed": Offer(StateSource.SCRIPT, 0),
}


@pytest.mark.parametrize(
    ("offered", "recover", "winner", "reason"),
    [
        ("declared given snapshot own peer", "peer", "declared", "assume_restored"),
        ("given snapshot own peer", "peer", "given", "continues"),
        ("snapshot script own peer", "params", "snapshot", "continues"),
        ("own earlier_snapshot other", "peer", "own", "no peer"),
        ("earlier_snapshot other", "peer", "earlier_snapshot", "no peer"),
        ("other", "peer", "other", "no peer"),
        ("own peer", "peer", "peer", "newer than its own checkpoint"),
        ("current peer", "peer", "own", "less than 10 syncs"),
        ("recent distant", "peer", "own", "5.0 more to arrive"),
        ("recent large", "peer", "peer", "newer"),
        ("recent quick", "peer", "peer", "newer"),
        ("old distant", "peer", "peer", "newer"),
        ("borrowed distant", "peer", "peer", "newer"),
        ("distant", "peer", "peer", "no checkpoint"),
        ("own young", "peer", "own", "more global steps"),
        ("other young", "peer", "other", "more global steps"),
        ("own peer", "checkpoint", "own", "recover is checkpoint"),
        ("other peer", "checkpoint", "peer", "newer than another learner's"),
        ("own other peer", "params", "fresh", "recover is params"),
        ("own earlier_snapshot peer", "params", "earlier_snapshot", "recover is params"),
        ("own script", "peer", "script", "no checkpoint has more steps"),
        ("own warmed", "peer", "own", "no peer"),
        ("other warmed", "peer", "script", "no checkpoint"),
        ("script young", "peer", "peer", "no checkpoint"),
        ("", "peer", "fresh", "no checkpoint or peer"),
    ],
)
def test_the_best_source_wins_in_any_order_and_says_why(offered, recover, winner, reason):
    offers = [OFFERS[name] for name in offered.split()]
    choice = best_source(offers, recover)
    assert choice == best_source(reversed(offers), recover)
    assert choice.source.name.lower() == winner
    assert reason in choice.reason


def test_only_a_long_download_predicts_a_wait():
    assert Download(100, 2.0, 0.5).wait_for(1000) == Wait(20.0, 5.0)
    assert Download(100, 0.5, 0.5).wait_for(1000) == Download(0, 9.0, 9.0).wait_for(1000) == Wait()

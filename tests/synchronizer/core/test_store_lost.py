"""A run that has merged rounds is never seeded again."""

from decoupled_diloco.errors import Reason
from synchronizer_server.core import effects as ef
from synchronizer_server.core import events as ev
from tests.support.core.script import Script, only


def test_run_is_not_seeded_once_a_joiner_holds_merged_versions():
    s = Script()
    assert only(s.up("a"), ef.GrantSeed)
    s.stage_seed("a", 0)
    s.feed(ev.SeedForbidden(learner_id="b"))
    assert not only(s.up("c"), ef.GrantSeed)
    assert not only(s.stage_seed("a"), ef.PersistSeed)
    assert s.core.seeding.refusal(ev.PushKey("a", s.lives["a"], 0, 0)) is Reason.STORE_LOST
    assert not only(s.advance(200.0), ef.PersistSeed)
    assert s.reasons() == ["store_lost"]
    assert "b holds merged versions" in s.details()

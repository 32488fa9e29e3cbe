"""A store that is damaged at a start is mended with the least loss, or else left alone."""

import contextlib
import shutil

import pytest

from synchronizer_server.core.election import NO_RECORD, Peer, Standing
from synchronizer_server.election.peers import PeerClient
from synchronizer_server.node.fallback import mend_store
from synchronizer_server.node.restore import restore_store
from synchronizer_server.settings import ServerSettings
from synchronizer_server.store.disk import DiskStore
from tests.support.learner.published_kit import StoredRun, tied_model
from tests.support.synchronizer.branch_kit import contents
from tests.support.synchronizer.store_scenario import RUN, seed_name

SEED = f"group-000/log/{seed_name(0)}"


def entry(global_step):
    return f"group-000/log/*step-{global_step:010d}.entry"


@pytest.fixture
def store(tmp_path):
    """A stopped run at global step 9, with the snapshots 1.2 and 1.4."""
    run = StoredRun(tmp_path / "store", tied_model())
    with contextlib.closing(run.store):
        run.advance(2).snapshot()
        run.advance(2).snapshot()
        run.advance(5)
    return tmp_path / "store"


def flip(store, pattern):
    [path] = store.glob(pattern)
    with path.open("r+b") as file:  # In place, which also changes any hard link to it.
        data = file.read()
        file.seek(len(data) // 2)
        file.write(bytes([data[len(data) // 2] ^ 1]))


def remove(store, pattern):
    [path] = store.glob(pattern)
    path.unlink()


def step_in(store):
    with contextlib.closing(DiskStore(store, RUN)) as opened:
        cut = opened.check()
        return None if cut is None else cut.record.global_step


@pytest.mark.parametrize("damage", [flip, remove])
@pytest.mark.parametrize(
    ("pattern", "global_step"),
    [("run.json", 9), (entry(9), 8), (entry(7), 6), (entry(3), 4), (SEED, 4)],
)
def test_a_store_returns_to_the_newest_intact_round(store, damage, pattern, global_step, caplog):
    damage(store, pattern)
    before = contents(store / "group-000/log")
    assert mend_store(ServerSettings(store=store))
    assert step_in(store) == global_step
    assert contents(store / "damaged-1.9/group-000/log") == {
        store / "damaged-1.9" / path.relative_to(store): data for path, data in before.items()
    }
    assert "STORE_CORRUPT" in caplog.text


def test_a_damaged_snapshot_is_passed_over(store):
    flip(store, SEED)
    flip(store, f"snapshots/1.4/{seed_name(0)}")
    assert mend_store(ServerSettings(store=store))
    assert step_in(store) == 2


def test_rounds_that_a_restore_has_discarded_do_not_return(store):
    restore_store(store, RUN, None, "1.2")
    flip(store, "group-000/term-00000002/round-*.json")
    assert mend_store(ServerSettings(store=store))
    assert step_in(store) == 2


def test_a_store_is_left_alone_if_it_is_intact_or_has_no_way_back(store):
    assert not mend_store(ServerSettings(store=store))
    shutil.rmtree(store / "snapshots")
    flip(store, SEED)
    before = contents(store)
    assert not mend_store(ServerSettings(store=store))
    assert contents(store) == before


@pytest.mark.parametrize(
    ("position", "is_emptied"),
    [((1, 8), True), ((2, 3), True), ((1, 7), False), (NO_RECORD, False)],
)
@pytest.mark.parametrize("pattern", [SEED, "run.json"])
def test_with_peers_a_store_gives_way_only_to_one_that_has_its_rounds(
    store, pattern, position, is_emptied, monkeypatch
):
    async def ask(_):
        return [Peer(address="127.0.0.1:1", position=position, standing=Standing.FOLLOWING)]

    monkeypatch.setattr(PeerClient, "ask", ask)
    (key := store.parent / "key").write_text("k" * 32)
    flip(store, pattern)
    before = contents(store)
    assert mend_store(ServerSettings(store=store, peers="127.0.0.1:1", key_file=key)) == is_emptied
    assert step_in(store) is None if is_emptied else contents(store) == before

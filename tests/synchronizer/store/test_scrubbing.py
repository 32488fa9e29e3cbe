"""A store repairs what is damaged from the states in memory, and leaves all else alone."""

from contextlib import closing
from pathlib import Path

import pytest

from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.scrubbing import Scrubber
from tests.support.synchronizer.inline_runner import InlineRunner
from tests.support.synchronizer.store_faults import at_once
from tests.support.synchronizer.store_scenario import RUN, assert_holds, begin, rounds

pytestmark = pytest.mark.asyncio


def opened(path, **options):
    return closing(DiskStore(path, RUN, background=at_once, **options))


def contents(path):
    return {x: (x.stat().st_ino, x.read_bytes()) for x in path.rglob("*") if x.is_file()}


async def findings(checks):
    found, runner = [], InlineRunner()
    await Scrubber(checks, reader=runner, writer=runner, report=found.append).scrub()
    return found


def truncate(path):
    path.write_bytes(path.read_bytes()[:-1])


@pytest.mark.parametrize("durability", ["disk", "async"])
@pytest.mark.parametrize("spoil", [truncate, Path.unlink])
async def test_a_store_whose_every_file_is_spoiled_is_whole_again(tmp_path, spoil, durability):
    with opened(tmp_path, durability=durability, checkpoint_every=3) as store:
        record = rounds(store, begin(store), 8)
        for path in [tmp_path / "run.json", *tmp_path.glob("group-000/*/*")]:
            spoil(path)
        assert all("was repaired" in x for x in await findings(store.checks))
        assert await findings(store.checks) == [""]
        assert_holds(store, record)
        record = rounds(store, begin(store), 20)
    with opened(tmp_path) as store:
        assert_holds(store, record)


async def test_an_intact_store_is_not_written(tmp_path):
    with opened(tmp_path) as store:
        rounds(store, begin(store), 8)
        before = contents(tmp_path)
        assert await findings(store.checks) == [""]
        assert contents(tmp_path) == before


async def test_a_file_that_commits_have_outdated_since_its_check_is_no_finding(tmp_path):
    with opened(tmp_path, checkpoint_every=2) as store:
        record = rounds(store, begin(store), 1)
        truncate(max(tmp_path.rglob("*.entry")))
        (damage,) = filter(None, (check() for check in store.checks()))
        rounds(store, record, 12)
        before = contents(tmp_path)
        assert await findings(lambda: [lambda: damage]) == [""]
        assert contents(tmp_path) == before


async def test_damage_is_reported_even_if_no_state_in_memory_can_repair_it(tmp_path):
    with opened(tmp_path) as store:
        rounds(store, begin(store), 1)
        store.load()  # Its result is dropped, and the store holds no state by itself.
        truncate(max(tmp_path.rglob("*.entry")))
        (finding,) = await findings(store.checks)
        assert "could not be repaired" in finding

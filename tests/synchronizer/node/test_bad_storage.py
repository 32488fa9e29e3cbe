"""No damaged file costs a running fleet a bit, and no folder that hangs stops its rounds."""

import asyncio
import contextlib
import json
import os
import threading

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import Reason
from decoupled_diloco.storage.buffer_sets import BufferSet
from decoupled_diloco.values.urls import Url
from decoupled_diloco.values.versions import digest_of
from diloco_fleet.chaos.process.disks import end_hang, hang
from synchronizer_server.node.restore import restore_store
from synchronizer_server.store import scrubbing
from synchronizer_server.store.snapshots import complete_snapshots
from synchronizer_server.tape.reader import Tape
from synchronizer_server.tape.recording import TapeWriter
from tests.support.synchronizer.redis_server import running_redis
from tests.support.synchronizer.shard_kit import Replica, resumed, scripted, settings_for

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]

RUN = settings_for()
LONG_LOGS = {"checkpoint_every": 1000}
BUFFERS = BufferSet(global_step=0, payload=b"buffers" * 9, digest=digest_of(b"buffers" * 9))
OF_ALL = ("run.json", "settings.json", "group-000/buffers.bin", "group-000/*/round-*")
KINDS = {
    1: (*OF_ALL, "group-000/log/*.entry", "group-000/log/*fragment-0001*.checkpoint"),
    2: (
        *(*OF_ALL, "identity.json", "shards/0/shard.json", "shards/1/shard.store-id"),
        *("shards/0/*.entry", "shards/1/*fragment-0001*.checkpoint"),
    ),
}
"""By the number of shards, a pattern for each kind of file."""


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """The digests after each round of a run without damage."""

    async def run():
        async with scripted(tmp_path_factory.mktemp("undisturbed"), 1, RUN) as fleet:
            digests = [fleet.digests()]
            for _ in range(len(KINDS[2]) + 3):
                await fleet.round()
                digests.append(fleet.digests())
            return digests

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        return runner.run(run())


def flip(store, pattern):
    """Flips a bit in place, as a disk would, in the newest file that matches."""
    path = max(store.glob(pattern), key=lambda x: (x.stat().st_mtime_ns, x))
    with path.open("r+b") as file:
        middle = path.stat().st_size // 2
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, middle)[0] ^ 4]), middle)
    return path


def warnings_of(fleet):
    found = fleet.engine.warnings.to_messages()
    return [x for x in found if x.reason == Reason.STORE_CORRUPT]


async def keep_buffers(fleet):
    engine = fleet.engine
    await engine.store_runner.submit(lambda: engine.store.keep_buffers(BUFFERS))


@pytest.mark.parametrize("num_shards", KINDS)
async def test_a_run_resumes_bit_for_bit_after_each_kind_of_file_is_damaged(
    tmp_path, undisturbed, num_shards
):
    """The check at a clean stop repairs it. Three more rounds prove momentum and residual too."""
    for pattern in KINDS[num_shards]:
        async with scripted(tmp_path, num_shards, RUN, **LONG_LOGS) as fleet:
            if not fleet.replica.committed:
                await keep_buffers(fleet)
            await fleet.round()
            assert fleet.digests() == undisturbed[fleet.replica.committed]
            path = flip(tmp_path, pattern)
            damaged = path.read_bytes()
        if path.suffix not in {".bin", ".entry", ".safetensors", ".checkpoint"}:
            assert path.read_bytes() != damaged
    async with scripted(tmp_path, num_shards, RUN) as fleet:
        await fleet.rounds(3)
        assert fleet.digests() == undisturbed[len(KINDS[num_shards]) + 3]
        assert fleet.engine.buffers.current == BUFFERS


async def test_damage_that_is_found_at_a_clean_stop_is_a_warning_in_the_journal(tmp_path):
    journal = tmp_path / "journal"
    async with scripted(tmp_path / "store", 1, RUN, journal=journal, **LONG_LOGS) as fleet:
        await fleet.rounds(2)
        path = flip(tmp_path / "store", KINDS[1][-1])
    events = map(json.loads, journal.read_text().splitlines())
    (warning,) = (x for x in events if x["kind"] == "warning")
    assert (warning["reason"], warning["global_step"]) == ("STORE_CORRUPT", 2)
    assert path.name in warning["message"]


@pytest.mark.parametrize("num_shards", KINDS)
async def test_the_background_check_repairs_and_warns(
    tmp_path, undisturbed, monkeypatch, num_shards
):
    monkeypatch.setattr(scrubbing, "INTERVAL_S", 0.5)
    monkeypatch.setattr(scrubbing, "_PAUSE_FACTOR", 0)
    monkeypatch.setattr("synchronizer_server.shards.session.BEATS_PER_TIMEOUT", 400)
    async with scripted(tmp_path, num_shards, RUN, **LONG_LOGS) as fleet:
        await fleet.rounds(2)
        path = flip(tmp_path, KINDS[num_shards][-1])
        await until(lambda: warnings_of(fleet))
        (warning,) = warnings_of(fleet)
        assert warning.subject == ("store" if num_shards == 1 else "shard 1")
        assert path.name in warning.message
        assert "was repaired" in warning.message
        await until(lambda: warnings_of(fleet)[0].resolved)
        await fleet.round()
        monkeypatch.setattr(scrubbing.Scrubber, "scrub", lambda *_: asyncio.sleep(0))  # a crash
    assert await resumed(tmp_path, num_shards, 3, RUN) == undisturbed[6]


@pytest.mark.parametrize(
    ("pattern", "is_url"),
    [(KINDS[1][-1], False), (KINDS[1][-2], True), ("run.json", False), (OF_ALL[2], False)],
)
async def test_a_damaged_snapshot_prunes_nothing_and_is_repeated(
    tmp_path, undisturbed, pattern, is_url
):
    store = tmp_path / "store"
    folder = Url(f"file://{tmp_path}/snapshots") if is_url else tmp_path / "snapshots"
    run = settings_for(keep_snapshots=1)
    async with scripted(store, 1, run, snapshots=folder, **LONG_LOGS) as fleet:
        await keep_buffers(fleet)
        assert (await fleet.snapshot()).complete == "1.1"
        for path in (x for x in (tmp_path / "snapshots/1.1").iterdir()):  # as on another disk
            content = path.read_bytes()
            path.unlink()
            path.write_bytes(content)
        flip(store, pattern)
        assert "another snapshot follows" in (await fleet.snapshot()).failure
        assert [str(x.name) for x in complete_snapshots(folder)] == ["1.1"]
        await fleet.round()
        for learner in fleet.learners:
            await learner.step(term=1, snapshot=3)
        await until(lambda: fleet.engine.snapshots.status().complete == "1.3")
    restore_store(tmp_path / "new", run.run_id, folder, "latest")
    assert await resumed(tmp_path / "new", 1, 3, run) == undisturbed[6]


async def test_a_range_that_is_damaged_in_the_snapshot_keeps_it_incomplete(tmp_path):
    async with scripted(tmp_path, 2, RUN) as fleet:
        store = fleet.engine.store
        keep = store.snapshots.keep
        store.snapshots.keep = lambda *args: (flip(tmp_path, "snapshots/*/shard-1-*"), keep(*args))
        assert "is damaged" in (await fleet.snapshot()).failure
    assert complete_snapshots(tmp_path / "snapshots") == []


async def test_a_standby_repairs_its_store_and_then_leads(tmp_path, undisturbed):
    (key := tmp_path / "key").write_text("a key of sixteen bytes")
    run = settings_for(lease_timeout_s=2.0)
    async with contextlib.AsyncExitStack() as stack:
        redis = stack.enter_context(running_redis(tmp_path))
        shared = {"redis": f"redis://{redis.address}", "key_file": key, **LONG_LOGS}
        standby = Replica(tmp_path / "standby", 1, run, peers="127.0.0.1:9", **shared)
        stack.push_async_callback(standby.stop_synchronizer)
        async with scripted(tmp_path / "leader", 1, run, peers=standby.address, **shared) as fleet:
            standby.start_synchronizer()
            await until(lambda: standby.server.node and not standby.server.node.why_not_ready())
            await fleet.rounds(3)
            for pattern in (*KINDS[1][-2:], "run.json", "identity.json"):
                flip(standby.path, pattern)
            await standby.stop_synchronizer()
            standby.start_synchronizer()
            await until(lambda: standby.server.node and not standby.server.node.why_not_ready())
        await standby.serves()
        assert [x.digest for x in standby.engine.updates.versions()] == undisturbed[3]


async def test_a_synchronizer_starts_merges_and_stops_while_its_snapshots_hang(
    tmp_path, undisturbed
):
    store, folder = tmp_path / "store", tmp_path / "snapshots"
    run = settings_for(snapshot_every=2)
    await resumed(store, 1, 1, run, snapshots=folder)
    hang(folder)
    try:
        async with asyncio.timeout(60):
            assert await resumed(store, 1, 3, run, snapshots=folder) == undisturbed[4]
    finally:
        end_hang(folder)


@pytest.mark.slow_storage
async def test_rounds_go_on_while_the_tape_hangs_and_none_is_lost(tmp_path, monkeypatch):
    answers, write = threading.Event(), TapeWriter.write
    monkeypatch.setattr("synchronizer_server.tape.recording._PATIENCE_S", 0.1)
    monkeypatch.setattr(TapeWriter, "write", lambda *a, **k: answers.wait() and write(*a, **k))
    async with scripted(tmp_path, 1, RUN) as fleet:
        try:
            await fleet.rounds(3)
        finally:
            answers.set()
    assert sum(x.HasField("round") for x in Tape(tmp_path / "tape")) == 3

"""A store whose records name their files is converted once, when it is opened."""

import contextlib
import errno
import itertools
import json
import random
import shutil
from dataclasses import replace

import pytest
from safetensors.numpy import load_file

from decoupled_diloco.errors import DilocoError, Reason
from learner_client.published.model import values_of
from learner_client.published.stored import open_stored
from synchronizer_server.store.disk import DiskStore
from tests.compatibility.record_logs import LOGGED, vector_digests
from tests.compatibility.versions import recorded
from tests.simulation.harness.memory_volume import MemoryVolume
from tests.support.synchronizer.store_faults import Crash, at_once, failing
from tests.support.synchronizer.store_scenario import RUN, bits, logged_step, takeover

RELEASED = recorded("0.1.0") / "finished/store"
RELEASED_STEP = 20
NUM_FRAGMENTS = 4
LOGGED_VECTORS = json.loads((LOGGED / "readings.json").read_text())["store"]["vectors"]


def open_store(path, run_id="finished"):
    options = {"keep_rounds": 1, "checkpoint_every": 2, "num_retained": 0, "background": at_once}
    return contextlib.closing(DiskStore(path, run_id, **options))


def contents(path):
    return {x.relative_to(path): x.read_bytes() for x in path.rglob("*.*") if x.is_file()}


def named_files(path):
    return [*path.glob("group-000/*/fragment-*"), *path.glob("group-000/*/gradient-*")]


def released_bits():
    """The vectors in the newest file of each fragment, as the safetensors library reads them."""
    return {
        int(path.name.split("-")[1]): {name: x.tobytes() for name, x in load_file(path).items()}
        for path in sorted(RELEASED.rglob("*.safetensors"))
    }


def go_on(store, num_rounds):
    """Begins a term and logs rounds; returns the last record and its states."""
    record, states = store.load()
    record = takeover(record, store.highest_term() + 1)
    store.begin_term(record.term, record)
    for step in range(record.global_step + 1, record.global_step + 1 + num_rounds):
        p, versions = step % NUM_FRAGMENTS, list(record.versions)
        states[p], entry = logged_step(states[p], versions[p], record.term, step)
        versions[p] = entry.result
        record = replace(record, global_step=step, fragment=p, versions=tuple(versions))
        store.commit(record, {p: states[p]}, {p: entry})
    return record, states


def test_store_is_converted_once_and_keeps_every_bit(tmp_path):
    path = shutil.copytree(RELEASED, tmp_path / "store")
    with open_store(path) as store:
        record, states = store.load()
    assert (record.global_step, bits(states)) == (RELEASED_STEP, released_bits())
    assert [x.digest for x in record.versions] == [x.digest() for x in states.values()]
    assert not named_files(path)
    converted = contents(path)
    with open_store(path) as store:
        again, states = store.load()
    assert (again, bits(states), contents(path)) == (record, released_bits(), converted)


@pytest.mark.parametrize("num_rounds", [0, 5])
def test_converted_store_continues_and_exports(tmp_path, num_rounds):
    path = shutil.copytree(RELEASED, tmp_path / "store")
    with open_store(path) as store:
        record, expected = go_on(store, num_rounds)
    with open_store(path) as store:
        loaded, states = store.load()
    assert (loaded, bits(states)) == (record, bits(expected))
    with open_stored(path) as model:
        for p, state in states.items():
            values = values_of(model.vectors[p], 0, len(state.published))
            assert values.tolist() == state.published.tolist()


def test_conversion_without_room_changes_no_old_file_and_can_be_repeated(tmp_path, monkeypatch):
    path = shutil.copytree(RELEASED, tmp_path / "store")
    with open_store(path) as store:
        full = failing(monkeypatch, "fsync", 5, OSError(errno.ENOSPC, "full"), after=False)
        with full, pytest.raises(DilocoError, match="no room") as caught:
            store.load()
        assert caught.value.reason is Reason.DISK_FULL
        assert contents(RELEASED).items() <= contents(path).items()
        assert bits(store.load()[1]) == released_bits()


class DyingVolume(MemoryVolume):
    """Ends the process just before its n-th sync."""

    nth = 0

    def sync(self, path):
        self.nth -= 1
        if self.nth == 0:
            raise Crash
        super().sync(path)


@pytest.mark.parametrize("seed", range(3))
def test_conversion_survives_a_power_cut_at_any_sync(seed):
    files = {x: data for x, data in contents(LOGGED / "store").items() if x.parts[0] != "snapshots"}
    for nth in itertools.count(1):
        volume = DyingVolume()
        for name, data in files.items():
            (volume.root / name).parent.mkdir(parents=True, exist_ok=True)
            volume.plant(volume.root / name, data)
        for folder in {volume.root / parent for name in files for parent in name.parents}:
            volume.sync(folder)
        volume.nth = nth
        with contextlib.suppress(Crash):
            DiskStore(volume.root, RUN, background=at_once).load()
        is_done = volume.nth > 0
        volume.nth = 0
        volume.cut_power(random.Random(100 * seed + nth))
        volume.release_locks()
        with open_store(volume.root, RUN) as store:
            assert vector_digests(store.load()[1]) == LOGGED_VECTORS, f"at sync {nth}"
        if is_done:
            break
    assert nth > 6


@pytest.mark.each_value
@pytest.mark.parametrize("after_effect", [False, True], ids=["before", "after"])
@pytest.mark.parametrize("operation", ["replace", "fsync", "unlink"])
def test_conversion_killed_at_any_file_operation_keeps_the_model(
    tmp_path, monkeypatch, operation, after_effect
):
    for at in itertools.count(1):
        path = shutil.copytree(LOGGED / "store", tmp_path / str(at))
        crash = failing(monkeypatch, operation, at, Crash(), after=after_effect)
        with open_store(path, RUN) as store, contextlib.suppress(Crash), crash as calls:
            store.load()
        if calls[0] < at:
            break
        with open_store(path, RUN) as store:
            assert vector_digests(store.load()[1]) == LOGGED_VECTORS
            go_on(store, 0)
        assert not named_files(path), "the next commit removes what the crash has left"
    assert at > 1


@pytest.mark.parametrize("pattern", ["fragment-0000-*", "gradient-0000-*"])
@pytest.mark.parametrize("folder", ["group-000/term-00000001", "snapshots/1.5"])
def test_damaged_file_is_named_and_nothing_is_converted_from_it(tmp_path, folder, pattern):
    path = shutil.copytree(LOGGED / "store", tmp_path / "store")
    for file in (path / folder).glob(pattern):
        file.write_bytes(file.read_bytes()[:-1])
    before = contents(path)
    with open_store(path, RUN) as store:
        (manifest,) = store.snapshots.complete()
        read = store.load if "term" in folder else lambda: store.restore_snapshot(manifest.name)
        with pytest.raises(DilocoError, match=f"STORE_CORRUPT.*{folder}/{pattern[:-1]}"):
            read()
    assert contents(path) == before

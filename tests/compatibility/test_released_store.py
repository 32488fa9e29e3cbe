"""A store of release 0.1.0 migrates to checkpoints and logs while it is used."""

from __future__ import annotations

import contextlib
import itertools
import json
import shutil
from dataclasses import replace

import pytest
from safetensors.numpy import load_file

from learner_client.published.model import values_of
from learner_client.published.stored import open_stored
from synchronizer_server.store import DiskStore
from synchronizer_server.store.logs import at_once
from tests.compatibility.versions import recorded
from tests.support.synchronizer.store_faults import Crash, failing
from tests.support.synchronizer.store_scenario import bits, logged_step, takeover

RELEASED = recorded("0.1.0") / "finished/store"
RELEASED_STEP = 20
NUM_FRAGMENTS = 4


def open_store(path):
    options = {"keep_rounds": 1, "checkpoint_every": 2, "num_retained": 0, "background": at_once}
    return contextlib.closing(DiskStore(path, "finished", **options))


def contents(path):
    return {x.relative_to(path): x.read_bytes() for x in path.rglob("*.*")}


def released_bits():
    """The vectors in the newest file of each fragment, as the safetensors library reads them."""
    return {
        int(path.name.split("-")[1]): {name: x.tobytes() for name, x in load_file(path).items()}
        for path in sorted(RELEASED.rglob("*.safetensors"))
    }


def migrate(store, num_rounds, expected):
    """Begins a term and logs rounds; yields each record once it is committed.

    The vectors of a record are put into ``expected``, by term and global step, before its commit.
    """
    record, states = store.load()
    record = takeover(record, store.highest_term() + 1)
    expected[record.term, record.global_step] = bits(states)
    store.begin_term(record.term, record)
    yield record
    for step in range(record.global_step + 1, record.global_step + 1 + num_rounds):
        p, versions = step % NUM_FRAGMENTS, list(record.versions)
        states[p], entry = logged_step(states[p], versions[p], record.term, step)
        versions[p] = entry.result
        record = replace(record, global_step=step, fragment=p, versions=tuple(versions))
        expected[record.term, step] = bits(states)
        store.commit(record, {p: states[p]}, {p: entry})
        yield record


def test_store_opens_unchanged_and_the_next_term_names_its_files(tmp_path):
    path = shutil.copytree(RELEASED, tmp_path / "store")
    with contextlib.closing(DiskStore(path, "finished")) as store:
        record, states = store.load()
        assert (record.global_step, bits(states)) == (RELEASED_STEP, released_bits())
        assert contents(path) == contents(RELEASED)
        store.begin_term(2, takeover(record, 2))
    (added,) = contents(path).keys() - contents(RELEASED).keys()
    assert contents(RELEASED).items() <= contents(path).items()
    old = json.loads((path / "group-000/term-00000001" / added.name).read_text())
    new = json.loads((path / added).read_text())
    assert (old["format"], new["format"]) == (1, 2)
    assert new["files"] == [{"checksum": x.pop("sha256"), **x, "log": []} for x in old["files"]]


@pytest.mark.parametrize(("num_rounds", "terms"), [(1, {1}), (5, {1, 2}), (12, {2})])
def test_partly_and_fully_migrated_stores_load_and_export(tmp_path, num_rounds, terms):
    path, expected = shutil.copytree(RELEASED, tmp_path / "store"), {}
    with open_store(path) as store:
        *_, record = migrate(store, num_rounds, expected)
    with open_store(path) as store:
        loaded, states = store.load()
        assert {log.checkpoint.term for log in store.cut().logs} == terms
    assert (loaded, bits(states)) == (record, expected[2, RELEASED_STEP + num_rounds])
    assert (path / "group-000/term-00000001").exists() == (1 in terms)
    with open_stored(path) as model:
        for p, state in states.items():
            values = values_of(model._vectors[p], 0, len(state.published))
            assert values.tolist() == state.published.tolist()


@pytest.mark.integration
@pytest.mark.each_value
@pytest.mark.parametrize("after_effect", [False, True], ids=["before", "after"])
@pytest.mark.parametrize("operation", ["mkdir", "replace", "fsync", "unlink", "rmdir"])
def test_migration_killed_at_any_file_operation_keeps_the_model(
    tmp_path, monkeypatch, operation, after_effect
):
    for at in itertools.count(1):
        path = shutil.copytree(RELEASED, tmp_path / "store")
        expected, published = {(1, RELEASED_STEP): released_bits()}, (1, RELEASED_STEP)
        crash = failing(monkeypatch, operation, at, Crash(), after=after_effect)
        with open_store(path) as store, contextlib.suppress(Crash), crash as calls:
            for record in migrate(store, 11, expected):
                published = record.term, record.global_step
        if calls[0] < at:
            break
        with open_store(path) as store:
            record, states = store.load()
            assert (record.term, record.global_step) >= published
            assert bits(states) == expected[record.term, record.global_step]
            *_, record = migrate(store, 1, expected)
            assert bits(store.load()[1]) == expected[record.term, record.global_step]
        shutil.rmtree(path)
    assert at > 1
    assert not (path / "group-000/term-00000001").exists(), "the migration ran to its end"

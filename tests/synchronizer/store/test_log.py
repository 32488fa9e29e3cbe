"""A store keeps a fragment as a checkpoint and a log, and replays it bit for bit."""

import threading
from collections import Counter
from dataclasses import replace

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.fragment_files import read_entry
from decoupled_diloco.storage.range_files import Position
from synchronizer_server.store.disk import DiskStore
from tests.support.synchronizer.store_faults import at_once, open_disk
from tests.support.synchronizer.store_in_memory import StoreInMemory
from tests.support.synchronizer.store_lineage import follow, reason_of
from tests.support.synchronizer.store_scenario import (
    RUN,
    SIZES,
    assert_holds,
    begin,
    bits,
    entries_of,
    following,
    logs_of,
    rounds,
    state_of,
)

NUM_FRAGMENTS = len(SIZES)


@pytest.fixture(params=["memory", "disk", "async"])
def make(request, tmp_path):
    """Makes a store, and a function that lists the names of its checkpoints and log entries."""
    stores = []

    def make(**options):
        options = {"background": at_once, "checkpoint_every": 4, "num_retained": 2, **options}
        if request.param == "memory":
            store = StoreInMemory(RUN, **options)
            return store, lambda: {file.name for file in store.files()}
        stores.append(open_disk(tmp_path, request.param, **options))
        return stores[-1], lambda: {path.name for path in tmp_path.rglob("shard-*")}

    yield make
    for store in stores:
        store.close()


def checkpoints(store):
    return [log[0] for log in logs_of(store)]


@pytest.mark.each_value
@pytest.mark.parametrize("every", [1, 4, 1000])
def test_replay_is_bit_exact_while_codecs_and_optimizers_change(make, every):
    store, _ = make(checkpoint_every=every)
    record = begin(store)
    for _ in range(40):
        record = rounds(store, record, 1)
        replayed = {p: store.cut().state(p) for p in range(NUM_FRAGMENTS)}
        assert bits(replayed) == bits(state_of(record))
    assert_holds(store, record)


def test_fragments_take_turns_and_each_checkpoint_counts_at_once(make):
    store, _ = make()
    record, adopted = begin(store), []
    for _ in range(48):
        before = checkpoints(store)
        record = rounds(store, record, 1)
        new = set(checkpoints(store)) - set(before)
        assert new <= {record.global_step}
        adopted += new
    assert max(Counter(step // NUM_FRAGMENTS for step in adopted).values()) == 1
    for fragment in range(NUM_FRAGMENTS):
        own = [step for step in adopted if step % NUM_FRAGMENTS == fragment]
        assert len(own) >= 3
        assert own == list(range(own[0], 49, 4 * NUM_FRAGMENTS))


@pytest.mark.each_value
@pytest.mark.parametrize("num_retained", [0, 2])
def test_logs_and_files_stay_bounded(make, num_retained):
    store, names = make(num_retained=num_retained)
    record = begin(store)
    for _ in range(90):
        record = rounds(store, record, 1)
        assert max(len(log) - 1 for log in logs_of(store)) <= 4
        kinds = Counter(name.rpartition(".")[2] for name in names())
        assert kinds["checkpoint"] <= 2 * NUM_FRAGMENTS
        assert kinds["entry"] <= (4 + num_retained + 1) * NUM_FRAGMENTS


def test_large_files_are_removed_in_the_background(tmp_path, monkeypatch):
    monkeypatch.setattr("synchronizer_server.store.range_log._LARGE_BYTES", 0)
    jobs = []
    store = open_disk(tmp_path, "disk", background=jobs.append, checkpoint_every=2, num_retained=0)
    record, num_removed = begin(store), 0
    for _ in range(30):
        before = set(tmp_path.rglob("shard-*"))
        record = rounds(store, record, 1)
        committed = set(tmp_path.rglob("shard-*"))
        assert before <= committed
        while jobs:
            jobs.pop(0)()
        num_removed += len(committed - set(tmp_path.rglob("shard-*")))
    assert num_removed >= 20
    assert_holds(store, record)
    store.close()


def test_slow_checkpoint_delays_no_commit_and_keeps_the_entries_after_it(make):
    jobs = []
    store, _ = make(background=jobs.append)
    record = rounds(store, begin(store), 30)
    assert checkpoints(store) == [0, 0, 0]
    (job,) = jobs  # one at a time
    job()
    record = rounds(store, record, 1)
    assert logs_of(store)[2] == list(range(8, 31, NUM_FRAGMENTS))
    for job in iter(lambda: jobs.pop(1) if jobs[1:] else None, None):  # the overdue ones follow
        job()
        record = rounds(store, record, 1)
    assert min(checkpoints(store)) > 30
    assert_holds(store, record)


def test_checkpoint_of_an_abandoned_history_is_not_adopted(make):
    jobs = []
    store, names = make(background=jobs.append)
    shared = rounds(store, begin(store), 7)
    rounds(store, shared, 1)
    other = following(replace(shared, term=2))[0]
    follow(store, other)
    jobs.pop()()
    record = rounds(store, begin(store), 1)
    assert store.cut().held[2].files[0].position.term == 2
    record = rounds(store, record, 24)
    assert jobs, "checkpoints continue"
    assert not [name for name in names() if "term-00000001.step-0000000008" in name]
    assert_holds(store, record)


def test_checkpoints_continue_after_an_unexpected_error(monkeypatch, caplog):
    store = StoreInMemory(RUN, checkpoint_every=4)
    record = begin(store)

    def out_of_memory(file, parts):
        raise MemoryError

    with monkeypatch.context() as patch:
        patch.setattr(store._log.writer, "write_in_background", out_of_memory)
        record = rounds(store, record, 15)
    assert "was not checkpointed" in caplog.text
    record = rounds(store, record, 4)
    assert min(checkpoints(store)) > 15
    assert_holds(store, record)


def test_entry_that_does_not_start_from_the_stored_version_is_replaced_by_its_state(make):
    store, _ = make()
    record = begin(store)
    for _ in range(NUM_FRAGMENTS + 1):
        record, _ = following(record)
    store.install(record, state_of(record), entries_of(record))
    assert checkpoints(store) == [3, 4, 2]
    assert_holds(store, record)


def test_state_at_rebuilds_the_retained_versions_and_none_before_their_checkpoint(make):
    store, _ = make()
    made = [begin(store)]
    for _ in range(12):
        made.append(rounds(store, made[-1], NUM_FRAGMENTS))
        for fragment in range(NUM_FRAGMENTS):
            for record in made[-3:]:
                version, state = record.versions[fragment], state_of(record)[fragment]
                assert bits({0: store.state_at(fragment, version)}) == bits({0: state})
        for record in made[: -3 - 4]:  # There is a checkpoint in every fourth sync.
            with pytest.raises(DilocoError, match="STALE_BASE"):
                store.state_at(2, record.versions[2])


def test_version_that_is_outdated_while_it_is_read_keeps_its_files(monkeypatch):
    store = StoreInMemory(RUN, checkpoint_every=2, num_retained=1)
    record = rounds(store, begin(store), 3)

    def read_late(file):
        monkeypatch.undo()
        rounds(store, record, 30)
        return store._log.reading(file)

    monkeypatch.setattr(store._log, "reading", read_late)
    assert bits({2: store.state_at(2, record.versions[2])})[2] == bits(state_of(record))[2]
    rounds(store, store.cut().record, NUM_FRAGMENTS)
    assert reason_of(lambda: store.state_at(2, record.versions[2])) is Reason.STALE_BASE


def test_cut_keeps_its_files_until_it_is_dropped(make):
    store, names = make()
    record = rounds(store, begin(store), 10)
    cut = store.cut()
    pinned = {file.name for log in cut.held for file in log.files}
    newest = rounds(store, record, 40)
    assert bits({p: cut.state(p) for p in range(NUM_FRAGMENTS)}) == bits(state_of(record))
    del cut
    rounds(store, newest, 4)
    assert not pinned & names()


def test_cut_offers_the_entries_that_a_standby_lacks(make):
    store, _ = make(checkpoint_every=1000)
    held = rounds(store, begin(store), 3)
    record = rounds(store, held, 6)
    log, target, state = store.cut().log, store.cut().target(2), state_of(held)[2]
    start = Position.of(held.versions[2])
    for file in log.entries_since(target, start, 10_000).files:
        with log.reading(file) as content:
            state = read_entry(content).apply(state)
    assert bits({2: state}) == bits({2: state_of(record)[2]})
    assert not log.entries_since(target, start, 10), "too large"
    assert not log.entries_since(target, start._replace(term=7), 10_000), "another history"
    assert not log.entries_since(target, target.position, 10_000), "nothing is missing"


@pytest.mark.parametrize("durability", ["disk", "async"])
def test_earlier_terms_are_released(tmp_path, durability):
    store = open_disk(tmp_path, durability, checkpoint_every=2, num_retained=4)
    rounds(store, begin(store), 7)
    begin(store)  # a term that holds only its first record
    record = rounds(store, begin(store), 2)
    assert len(list(tmp_path.glob("*/term-*"))) == 3
    record = rounds(store, record, 8 * NUM_FRAGMENTS)
    assert [path.name for path in tmp_path.glob("*/term-*")] == ["term-00000003"]
    assert_holds(store, record)
    store.close()


def test_reads_and_checkpoints_in_other_threads_see_whole_states(tmp_path):
    store = DiskStore(tmp_path, RUN, durability="async", keep_rounds=1, checkpoint_every=1)
    record, done, outcomes = begin(store), threading.Event(), Counter()

    def read():
        while not done.is_set():
            cut = store.cut()
            try:
                outcomes[bits({2: cut.state(2)})[2] == bits(state_of(cut.record))[2]] += 1
            except DilocoError as error:
                outcomes[error.message] += 1
            done.wait(0.001)

    reader = threading.Thread(target=read)
    reader.start()
    try:
        record = rounds(store, record, 150)
    finally:
        done.set()
        reader.join()
        store.close()
    assert set(outcomes) == {True}
    assert_holds(store := open_disk(tmp_path), record)
    assert max(checkpoints(store)) > 0
    store.close()

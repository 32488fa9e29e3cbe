"""A small scripted run for the tests of the stores: three fragments, rounds with known tensors."""

from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from decoupled_diloco.codecs import get_codec
from decoupled_diloco.outer import FragmentState, OuterSettings, OuterStep
from decoupled_diloco.storage.fragment_files import LogEntry, checksum_of
from decoupled_diloco.storage.range_files import WHOLE, Position, RangeFile
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.values.versions import Incarnation, Version
from synchronizer_server.core.records import (
    AccountRecord,
    ContributionRecord,
    DrainRecord,
    DropRecord,
    LearnerTable,
    RoundRecord,
)
from synchronizer_server.store.disk import DiskStore

RUN = "run-1"
SIZES = (5, 1, 64)
DESCRIPTION: dict[str, object] = {"tensors": [{"name": "w", "shape": [70]}], "settings": {"K": 1}}
DENORMAL = 2.0**-149

Fragments = dict[int, FragmentState]

_CODECS = ("bf16", "int8", "fp32", "int4")
_OPTIMIZERS = (
    OuterSettings(learning_rate=0.7, momentum=0.9, nesterov=True),
    OuterSettings(learning_rate=1.0, momentum=0.0, nesterov=True),
    OuterSettings(learning_rate=0.3, momentum=0.5, nesterov=False),
    OuterSettings(learning_rate=0.8, momentum=0.9, nesterov=True, heloco=True),
    OuterSettings(learning_rate=0.1, momentum=0.99, nesterov=True),
)
_LOGGED: dict[Version, tuple[FragmentState, LogEntry]] = {}
"""Every logged round that `following` has made. Its state depends on the rounds before it."""


def tensors_of(fragment: int, term: int, global_step: int) -> FragmentState:
    """Random vectors with denormals and negative zero, and extremes after the seed."""
    generator = np.random.default_rng([fragment, term, global_step])
    drawn = generator.standard_normal((3, SIZES[fragment]), dtype=np.float32)
    drawn[:, 0] = [DENORMAL, -0.0, 3.4028234e38 if global_step else -DENORMAL]
    return FragmentState(published=drawn[0], residual=drawn[1], momentum=drawn[2])


def version_of(tensors: FragmentState, term: int, global_step: int) -> Version:
    return Version(term, global_step, tensors.digest())


def logged_step(
    state: FragmentState, base: Version, term: int, global_step: int
) -> tuple[FragmentState, LogEntry]:
    """An outer step with a random gradient. Codecs and optimizer change from round to round."""
    generator = np.random.default_rng([term, global_step])
    codec = get_codec(_CODECS[global_step % len(_CODECS)])
    step = OuterStep(
        gradient=codec.encode(generator.standard_normal(len(state.published), dtype=np.float32)),
        gradient_codec=codec,
        optimizer=_OPTIMIZERS[global_step % len(_OPTIMIZERS)],
        update_codec=get_codec(_CODECS[global_step // 2 % len(_CODECS)]),
    )
    after = step.apply(state).state
    result = version_of(after, term, global_step)
    return after, LogEntry(
        base=base, result=result, step=step, checksum=checksum_of([step.gradient])
    )


def seed(term: int = 1) -> tuple[RoundRecord, Fragments]:
    fragments = {p: tensors_of(p, term, 0) for p in range(len(SIZES))}
    record = RoundRecord(
        run_id=RUN,
        group=0,
        term=term,
        global_step=0,
        fragment=None,
        versions=tuple(version_of(fragments[p], term, 0) for p in range(len(SIZES))),
        contributions=(),
        dropped=(),
        incarnations={"a": Incarnation(term, 1)},
        shards={"a": 0},
        local_steps={"a": 7},
        quorum=1,
        num_tokens_merged=0,
        tokens_merged_by_learner={},
        layout_fingerprint="f" * 64,
    )
    return record, fragments


def takeover(record: RoundRecord, term: int) -> RoundRecord:
    return replace(record, term=term, fragment=None, contributions=(), dropped=())


def following(record: RoundRecord, *, logged: bool = True) -> tuple[RoundRecord, Fragments]:
    """The round after ``record``: an outer step, or without ``logged`` an unrelated state."""
    term, t = record.term, record.global_step + 1
    fragment = t % len(SIZES)
    if logged:
        tensors, entry = logged_step(state_of(record)[fragment], record.versions[fragment], term, t)
        _LOGGED[entry.result] = tensors, entry
    else:
        tensors = tensors_of(fragment, term, t)
    versions = list(record.versions)
    contribution = ContributionRecord(
        learner_id="a",
        incarnation=record.incarnations["a"],
        base=versions[fragment],
        local_step=24 * t,
        num_tokens=768,
        num_steps=24,
        weight=768**2 / 24 / 7,
    )
    versions[fragment] = version_of(tensors, term, t)
    made = replace(
        record,
        global_step=t,
        fragment=fragment,
        versions=tuple(versions),
        contributions=(contribution,),
        dropped=(DropRecord(learner_id="b", reason="TOO_LATE"),),
        num_tokens_merged=record.num_tokens_merged + 768,
        tokens_merged_by_learner={"a": record.num_tokens_merged + 768},
    )
    return made, {fragment: tensors}


def begin(store: DiskStore) -> RoundRecord:
    """Seeds a fresh store in term 1, or takes an old one over in the next term."""
    loaded = store.load()
    term = 1 + store.highest_term()
    store.open_run(DESCRIPTION)
    if loaded is None:
        store.begin_term(term)
        record, fragments = seed(term)
        store.commit(record, fragments)
        return record
    record = takeover(loaded[0], term)
    store.begin_term(term, record)
    return record


def entries_of(record: RoundRecord) -> dict[int, LogEntry]:
    """The log entry of a round, by fragment; empty for any other record."""
    if record.fragment is None or (version := record.versions[record.fragment]) not in _LOGGED:
        return {}
    return {record.fragment: _LOGGED[version][1]}


def commit(store: DiskStore, record: RoundRecord, *, force: bool = False) -> None:
    """Commits a round that `following` has made, with its log entry."""
    fragments = {record.fragment: state_of(record)[record.fragment]}
    store.commit(record, fragments, entries_of(record), force=force)


def rounds(
    store: DiskStore, record: RoundRecord, count: int, *, logged: bool = True
) -> RoundRecord:
    for _ in range(count):
        record, _ = following(record, logged=logged)
        commit(store, record)
    return record


def state_of(record: RoundRecord) -> Fragments:
    """What a store must give back for ``record``: the tensors of its version vector."""
    return {
        p: _LOGGED[v][0] if v in _LOGGED else tensors_of(p, v.term, v.global_step)
        for p, v in enumerate(record.versions)
    }


def bits(fragments: Mapping[int, FragmentState]) -> dict[int, dict[str, bytes]]:
    return {
        p: {name: tensor.tobytes() for name, tensor in tensors.named().items()}
        for p, tensors in fragments.items()
    }


def assert_holds(store: DiskStore, record: RoundRecord) -> None:
    """The store gives back exactly this record, with its tensors bit for bit."""
    loaded = store.load()
    assert loaded is not None
    assert loaded[0] == record
    assert bits(loaded[1]) == bits(state_of(record))


def name_of(record: RoundRecord) -> SnapshotName:
    return SnapshotName(record.term, record.global_step)


def entry_name(global_step: int, term: int = 1) -> str:
    """The name of the log entry of a round."""
    return RangeFile(WHOLE, global_step % len(SIZES), Position(term, global_step), True).name


def seed_name(fragment: int) -> str:
    """The name of a fragment's first checkpoint."""
    return RangeFile(WHOLE, fragment, Position(1, 0), False).name


def logs_of(store: DiskStore) -> list[list[int]]:
    """By fragment, the global steps of the checkpoint and the entries that a restart would read."""
    cut = store.cut()
    logs = (cut.log.leading_to(cut.target(fragment)) for fragment in range(len(cut.held)))
    return [[file.position.global_step for file in files] for files in logs]


def states_in(store: DiskStore) -> Fragments:
    """The fragments of a store's newest cut, from its log."""
    cut = store.cut()
    return {fragment: cut.state(fragment) for fragment in range(len(cut.held))}


def departed(*names: str) -> LearnerTable:
    """A table of learners that were drained, with different figures in every column."""
    lives = {name: Incarnation(1, 2 + i) for i, name in enumerate(names)}
    return LearnerTable(
        incarnations=lives,
        shards={name: 1 + i for i, name in enumerate(names)},
        local_steps=dict.fromkeys(names, 5),
        merged=dict.fromkeys(names, 600),
        trained=dict.fromkeys(names, 320),
        accounts=dict.fromkeys(names, AccountRecord(overwritten=200, discarded=160)),
        lost=lives,
        drains=tuple(DrainRecord(learner_id=x, reason="new disk", has_left=True) for x in names),
    )


def rounds_with(
    store: DiskStore, record: RoundRecord, count: int, table: LearnerTable
) -> RoundRecord:
    """Like `rounds`, with these departed learners in the place of any others."""
    for _ in range(count):
        recent = record.parts[0] if record.parts else record
        record = following(recent)[0].with_departed(table)
        commit(store, record)
    return record

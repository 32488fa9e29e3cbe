"""A store keeps the settings that its state depends on, and refuses conflicting ones by name."""

import asyncio
import contextlib
import dataclasses
import json

import pytest

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.kernels import this_platform
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.data_sources import DataSource
from synchronizer_server import cli
from synchronizer_server.core.data.records import DataRecord, SourceRecord
from synchronizer_server.core.synchronizer import SynchronizerCore
from synchronizer_server.server import Server
from synchronizer_server.settings import ServerSettings
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.run_layout import layout_description
from synchronizer_server.store.stored_settings import (
    STORED,
    check_settings,
    record_settings,
    stored_settings,
)
from synchronizer_server.tape.recording import TapeOptions, TapeSession
from tests.support.run_settings import paper_settings
from tests.support.synchronizer.fake_learner import layout_of
from tests.support.synchronizer.inline_runner import InlineRunner
from tests.support.synchronizer.store_scenario import RUN, following, seed

TRAINER = {"seed": 0, "batch_size": 6, "sequence_length": 128, "learning_rate": 0.1}
SHARDS = paper_settings(
    run_id=RUN, num_learners=6, num_fragments=3, strategy="sub-tensor", overlap=1,
    outer_optimizer="heloco", outer_learning_rate=0.8, trainer_json=json.dumps(TRAINER),
)  # fmt: skip
LEASES = dataclasses.replace(SHARDS, data_mode="leases", data_length=1000)


def trainer(**changes) -> dict[str, str]:
    return {"trainer_json": json.dumps(TRAINER | changes)}


def make_store(root, settings: RunSettings, *, evidence: str = "file") -> None:
    """A store after one round of three learners; earlier versions left a tape, or nothing."""
    data = (
        DataRecord(sources=(SourceRecord(source=DataSource("", 1000), position=8, num_merged=8),))
        if settings.data_mode == "leases"
        else DataRecord()
    )
    with contextlib.closing(DiskStore(root, RUN)) as store:
        store.load()
        store.open_run({"layout": layout_description(layout_of(settings))})
        store.begin_term(1)
        record, fragments = seed()
        store.commit(record, fragments)
        record, fragments = following(record)
        lives = dict.fromkeys("abc", record.incarnations["a"])
        shards = {"a": 0, "b": 1, "c": 2}
        store.commit(
            dataclasses.replace(record, incarnations=lives, shards=shards, data=data), fragments
        )
    if evidence == "file":
        record_settings(root, settings)
    elif evidence == "tape":
        options = TapeOptions(
            folder=root / "tape", max_bytes=1 << 20, is_full=True, platform=this_platform()
        )
        session = TapeSession(
            options, SynchronizerCore(settings, term=1).state, None, InlineRunner()
        )

        async def close():
            session.close()

        asyncio.run(close())


@pytest.fixture
def served(monkeypatch, tmp_path):
    """Runs the command line up to the server; returns the settings that the server would get."""

    class Server:
        def __init__(self, run, _):
            self.run = run

        async def serve(self):
            return self.run

    monkeypatch.setattr("synchronizer_server.server.Server", Server)
    monkeypatch.setattr(cli, "_tune_collector", lambda _: None)
    monkeypatch.setattr(cli, "configure_logging", lambda **_: None)
    command = ["serve", f"--store={tmp_path}", f"--run-id={RUN}"]
    return lambda *flags: cli.cli.main([*command, *flags], standalone_mode=False)


@pytest.mark.parametrize("evidence", ["file", "tape"])
@pytest.mark.parametrize("settings", [SHARDS, LEASES], ids=["shards", "leases"])
def test_restart_without_flags_uses_the_stored_settings(settings, evidence, served, tmp_path):
    make_store(tmp_path, settings, evidence=evidence)
    assert served() == settings
    check_settings(tmp_path, settings)


def test_given_settings_are_validated_against_the_stored_ones(served, tmp_path):
    make_store(tmp_path, SHARDS)
    run = served("--quorum=5", "--outer-optimizer=sgd")
    assert (run.quorum, run.num_learners, run.outer_optimizer) == (5, 6, "sgd")


@pytest.mark.parametrize("evidence", ["file", "tape"])
@pytest.mark.parametrize(
    ("settings", "changes", "text"),
    [
        (SHARDS, {"num_learners": 7}, "num_learners = 6, not 7"),
        (SHARDS, {"num_learners": 5}, "num_learners = 6, not 5"),
        (SHARDS, {"data_mode": "leases"}, "data_mode = shards, not leases"),
        (LEASES, {"data_mode": "shards"}, "data_mode = leases, not shards"),
        (LEASES, {"data_length": 999}, "data_length = 1000, not 999"),
        (SHARDS, {"num_fragments": 4}, "num_fragments = 4"),
        (SHARDS, {"strategy": "tensor"}, "strategy = tensor"),
        (SHARDS, trainer(batch_size=8), "batch_size = 6, not 8"),
        (LEASES, trainer(seed=1), "seed = 0, not 1"),
        (LEASES, trainer(sequence_length=64), "sequence_length = 128, not 64"),
    ],
)
def test_conflicting_setting_is_refused_by_name(settings, changes, text, evidence, tmp_path):
    make_store(tmp_path, settings, evidence=evidence)
    with pytest.raises(UsageError, match=text) as caught:
        check_settings(tmp_path, dataclasses.replace(settings, **changes))
    assert caught.value.reason is Reason.CONFIG_CONFLICT


@pytest.mark.parametrize(
    ("settings", "changes"),
    [
        (LEASES, {"num_learners": 9, "data_lease_length": 7} | trainer(batch_size=8)),
        (SHARDS, {"outer_optimizer": "sgd", "outer_learning_rate": 1.0, "overlap": 2}),
        (SHARDS, {"data_length": 5, "total_global_steps": 9} | trainer(learning_rate=0.2)),
    ],
)
def test_harmless_change_is_accepted_and_stored(settings, changes, tmp_path):
    make_store(tmp_path, settings)
    changed = dataclasses.replace(settings, **changes)
    check_settings(tmp_path, changed)
    record_settings(tmp_path, changed)
    assert stored_settings(tmp_path) == {name: getattr(changed, name) for name in STORED}


@pytest.mark.parametrize(
    ("evidence", "stored"), [("file", 1000), ("file", 0), ("tape", 0), ("none", 0)]
)
def test_a_data_length_may_be_left_open_or_stated_as_the_leases_have_it(evidence, stored, tmp_path):
    make_store(tmp_path, dataclasses.replace(LEASES, data_length=stored), evidence=evidence)
    for length in (0, 1000):
        check_settings(tmp_path, dataclasses.replace(LEASES, data_length=length))
    with pytest.raises(UsageError, match="data_length = 1000, not 999"):
        check_settings(tmp_path, dataclasses.replace(LEASES, data_length=999))


def test_store_without_a_record_binds_nothing(tmp_path):
    assert stored_settings(tmp_path / "missing") == {}
    DiskStore(tmp_path, RUN).close()
    record_settings(tmp_path, SHARDS)
    assert stored_settings(tmp_path) == {}
    check_settings(tmp_path, LEASES)


def test_old_store_without_a_tape_shows_layout_and_leases(served, tmp_path):
    make_store(tmp_path, LEASES, evidence="none")
    run = served()
    assert (run.data_mode, run.data_length) == ("leases", 1000)
    assert layout_of(run).fingerprint == layout_of(LEASES).fingerprint


def test_old_store_without_a_tape_refuses_fewer_learners_than_it_has_shards(tmp_path):
    make_store(tmp_path, SHARDS, evidence="none")
    with pytest.raises(UsageError, match="num_learners = 3 or more, not 2"):
        check_settings(tmp_path, dataclasses.replace(SHARDS, num_learners=2))
    with pytest.raises(UsageError, match="data_mode = shards, not leases"):
        check_settings(tmp_path, LEASES)
    check_settings(tmp_path, SHARDS)


@pytest.mark.parametrize("text", ["", "[]", '{"num_learners": 2}', "\xff"])
def test_damaged_file_is_named(text, tmp_path):
    make_store(tmp_path, SHARDS)
    (tmp_path / "settings.json").write_text(text)
    with pytest.raises(DilocoError, match=r"settings\.json is damaged") as caught:
        stored_settings(tmp_path)
    assert caught.value.reason is Reason.STORE_CORRUPT


def test_store_of_another_run_is_reported_before_its_settings(tmp_path):
    make_store(tmp_path, SHARDS)
    with pytest.raises(DilocoError) as caught:
        check_settings(tmp_path, paper_settings(run_id="other"))
    assert caught.value.reason is Reason.RUN_MISMATCH


def test_standby_refuses_a_conflict_before_any_election(tmp_path):
    make_store(tmp_path, SHARDS)
    standby = ServerSettings(
        address="127.0.0.1:0", store=tmp_path, peers="127.0.0.1:1", redis="redis://127.0.0.1:1"
    )  # without a key file it could not get as far as calling either address
    with pytest.raises(UsageError, match="num_learners = 6, not 7"):
        asyncio.run(Server(dataclasses.replace(SHARDS, num_learners=7), standby).serve())
    assert stored_settings(tmp_path)["num_learners"] == 6

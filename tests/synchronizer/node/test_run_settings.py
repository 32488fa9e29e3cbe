"""A run setting that is left out comes from the leader, or else from the store."""

import contextlib
import dataclasses
import json
import logging
import shutil
from functools import partial
from pathlib import Path

import grpc
import pytest

from benchmarks.harness.process import SYNCHRONIZER, Process
from decoupled_diloco.config.loading import load_settings
from decoupled_diloco.errors import UsageError
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc
from diloco_fleet.local.settings import resolve
from synchronizer_server.node.run_settings import SettingsAdopted, choose_settings
from synchronizer_server.store.paths import StorePaths
from synchronizer_server.store.stored_settings import (
    ALWAYS_KEPT,
    newest_record,
    record_settings,
    stored_settings,
)
from tests.support.run_settings import paper_settings
from tests.support.synchronizer.redis_server import free_port, running_redis

RELEASED = Path(__file__).parents[2] / "compatibility"
FIXTURE = Path(__file__).with_name("all_settings.json")
"""The first format of ``settings.json`` that holds every setting."""


@pytest.fixture
def store(tmp_path):
    """The store of a released run that has finished."""
    return shutil.copytree(RELEASED / "a54f390/finished/store", tmp_path / "store")


def remember(store, **changes) -> RunSettings:
    run = paper_settings(**stored_settings(store) | {"run_id": "finished"} | changes)
    record_settings(store, run)
    return run


def choose(store, file=None, **flags):
    load = partial(load_settings, RunSettings, flags=flags, environ={}, file=file, section="run")
    choice = choose_settings(lambda defaults: load(defaults=defaults), store)
    choice.log()
    return choice


def test_left_out_settings_are_kept_and_changes_are_logged(store, caplog):
    run = remember(store, total_tokens=10**9, sync_interval=8, codec_up="int4", grace=False)
    assert choose(store).run == run
    caplog.set_level(logging.INFO)
    assert choose(store, sync_interval=24).run == dataclasses.replace(run, sync_interval=24)
    assert "sync_interval changes from 8 to 24" in caplog.text
    assert "total_tokens = 1000000000 (default 0)" in caplog.text


def test_a_released_store_yields_what_it_did(store):
    stored = json.loads((store / "settings.json").read_text())
    assert stored_settings(store).keys() == set(ALWAYS_KEPT)
    assert choose(store).run == paper_settings(**stored)


def test_the_file_of_all_settings_opens_whole(store):
    shutil.copy(FIXTURE, store / "settings.json")
    assert choose(store).run == paper_settings(**json.loads(FIXTURE.read_text()))


@pytest.mark.parametrize("name", ["total_tokens", "total_global_steps"])
def test_a_length_is_kept_once_it_is_reached(name, store, caplog):
    record = newest_record(StorePaths(store, group=0))
    tokens = sum(record.tokens_processed_by_learner.values())
    run = remember(store, **{name: tokens if name == "total_tokens" else record.global_step})
    assert choose(store).run == run
    assert "changes" not in caplog.text
    assert not choose(store, **{name: 0}).run.has_end


@pytest.mark.parametrize(
    ("stored", "given"),
    [
        ({"total_global_steps": 999}, {"total_tokens": 10**9}),
        ({"total_tokens": 10**9}, {"total_global_steps": 999}),
        ({"epochs": 1}, {"total_global_steps": 999}),
        ({"total_tokens": 10**9}, {"epochs": 2}),
        ({"error_feedback": True, "error_feedback_decay": 0.5}, {"error_feedback": False}),
        ({"quorum": 2}, {"num_learners": 1}),
        ({"heartbeat_timeout_s": 2.0}, {"heartbeat_interval_s": 3.0}),
    ],
)
def test_a_stored_value_yields_to_a_given_one(stored, given, store):
    run = remember(store, sync_interval=8)
    remember(store, **stored)
    assert choose(store, **given).run == dataclasses.replace(run, **given)
    with pytest.raises(UsageError, match="sync_interval is 0"):
        choose(store, sync_interval=0)


def test_a_value_removed_from_the_chart_or_compose_has_its_default(store, tmp_path):
    file = tmp_path / "synchronizer.toml"
    file.write_text(resolve({}, {}, None, default_run_id="finished").to_synchronizer_toml())
    for listing in (file, *RELEASED.glob("*/finished/synchronizer.toml")):
        remember(store, total_tokens=0, loss_tolerance=0.3, branch_schedule="auto")
        expected = choose(store, listing).run
        remember(store, total_tokens=10**9, loss_tolerance=0.9, branch_schedule="own")
        assert choose(store, listing).run == expected, listing


def test_a_standby_adopts_only_what_was_left_out_and_fits_its_store(store):
    run = remember(store)
    leader = dataclasses.replace(run, sync_interval=8, total_tokens=10**9)
    with pytest.raises(SettingsAdopted) as caught:
        choose(store).adopt(leader)
    assert caught.value.run == leader
    assert choose(store).adopt(run) is None
    assert choose(store, sync_interval=9).adopt(leader) is None
    assert choose(store).adopt(dataclasses.replace(leader, data_mode="leases")) is None


@pytest.mark.redis
@pytest.mark.integration
def test_a_new_standby_follows_a_leader_that_kept_its_settings(store, tmp_path):
    run = remember(store, total_tokens=10**9, sync_interval=8, lease_timeout_s=1.0)
    (tmp_path / "key").write_text("a key of sixteen bytes")
    first, second = (f"127.0.0.1:{free_port()}" for _ in range(2))
    with contextlib.ExitStack() as stack:
        redis = stack.enter_context(running_redis(tmp_path))

        def start(name, address, peer, *flags):
            flags += (f"--store={tmp_path / name}", f"--address={address}", f"--peers={peer}")
            flags += (f"--redis=redis://{redis.address}", f"--key-file={tmp_path / 'key'}")
            return Process(stack, [*SYNCHRONIZER, "serve", *flags], tmp_path / f"{name}-log")

        leader = start("store", first, second)
        standby = start("new", second, first, "--run-id=finished")
        standby.wait_until(lambda: "in sync" in standby.output(), "the standby's copy")
        assert stored_settings(tmp_path / "new") == dataclasses.asdict(run)
        assert "sync_interval = 8 (default 24)" in leader.output()
        leader.stop()
        stub = admin_pb2_grpc.AdminServiceStub(stack.enter_context(grpc.insecure_channel(second)))
        status = partial(stub.GetStatus, admin_pb2.GetStatusRequest())
        standby.wait_until(lambda: status().role == "leading", "the failover")
        assert status().total_tokens == run.total_tokens


def test_a_default_that_keeps_the_runs_value_is_no_change(store):
    remember(store, strategy="sub-tensor", data_mode="leases", data_length=500)
    notes = choose(store, strategy="auto", data_length=0).notes
    assert not [text for _, text in notes if "changes" in text]

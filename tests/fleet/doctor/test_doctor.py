"""`diloco doctor` against a real synchronizer, with one thing wrong at a time."""

import asyncio
import json
import socket
import time

import pytest
import torch
from click.testing import CliRunner
from torch import nn

from benchmarks.harness.polling import until
from decoupled_diloco import machine
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Share
from decoupled_diloco.protocol import ProtocolRange
from decoupled_diloco.security.identity import Role
from diloco_fleet.chaos.network.proxy import Proxies, Way
from diloco_fleet.commands.doctor import command
from diloco_fleet.doctor import contact, examination
from diloco_fleet.doctor.findings import Check
from learner_client.train.corpus import TRAIN_FILE, write_corpus
from learner_client.train.settings import TrainSettings
from learner_client.train.tokenizer import build_tokenizer
from synchronizer_server.rpc.answers import refuse, unary
from synchronizer_server.service import probe
from synchronizer_server.service.admin import AdminService
from tests.support.messages import lines_mention, mentions
from tests.support.synchronizer.fake_learner import make_settings, serving
from tests.support.synchronizer.shard_kit import Model, running, training
from tests.support.tls_files import Authority

pytestmark = pytest.mark.asyncio

NOWHERE = "127.0.0.1:1"


@pytest.fixture(autouse=True)
def small(monkeypatch, tmp_path):
    monkeypatch.setattr(contact, "MOST_BYTES", 2 * contact.MESSAGE_BYTES)
    monkeypatch.setattr(examination, "free_memory", lambda: 8 << 30)
    monkeypatch.chdir(tmp_path)


def fitting(rows=6):
    print("a model that talks")  # noqa: T201 - must not get into the JSON
    return nn.ModuleDict(
        {
            "embed": nn.Embedding(8, 4),
            "a": nn.Linear(4, rows, bias=False),
            "b": nn.Linear(4, 5, bias=False),
            "c": nn.ParameterDict({"bias": nn.Parameter(torch.zeros(3))}),
        }
    )


def huge():
    model = fitting(rows=10**11)
    model["tied"] = nn.Linear(4, 8, bias=False)
    model["tied"].weight = model["embed"].weight
    return model


def recurrent():
    return nn.LSTM(4, 4)


async def invoke(*arguments):
    how = {"standalone_mode": False, "catch_exceptions": False}
    return await asyncio.to_thread(CliRunner().invoke, command, list(map(str, arguments)), **how)


async def doctor(address, *more, code=0):
    """The worst finding of each check; also checks the invariants of every report."""
    result = await invoke("--json", "--address", address, *more)
    report = json.loads(result.stdout)
    findings = report["findings"]
    assert result.return_value == report["exit_code"] == code, findings
    assert list(dict.fromkeys(x["check"] for x in findings)) == list(Check)
    assert all(x["remedy"] for x in findings if x["status"] in {"warn", "fail"})
    findings.sort(key=lambda x: ["skip", "ok", "warn", "fail"].index(x["status"]))
    return {x["check"]: x for x in findings}


def having(status, found):
    return {check for check, finding in found.items() if finding["status"] == status}


async def of_shards(address, *more):
    """The status, detail and remedy of each shard's finding."""
    result = await invoke("--json", "--address", address, "--probe-seconds", 0, *more)
    assert result.return_value == 0, result.stdout
    findings = json.loads(result.stdout)["findings"]
    return [(x["status"], x["detail"], x["remedy"]) for x in findings if x["check"] == "shards"]


@pytest.mark.integration
async def test_healthy_fleet_passes_and_is_not_disturbed(tmp_path):
    async with running(tmp_path / "alone", 1) as replica, training(replica) as fleet:
        await fleet.rounds(3)
        undisturbed = fleet.digests()
    async with running(tmp_path / "store", 2) as replica, training(replica) as fleet:
        model = ("--model", f"{Model.__module__}:Model", "--step-seconds", 60)
        found, _ = await asyncio.gather(doctor(replica.address, *model), fleet.rounds(3))
        assert having("ok", found) == set(Check) - {"data"}
        shard = found["shards"]["detail"]
        held = Share(1, 2).num_parameters(replica.engine.layout)
        answers = f"shard 1 of the leader answers at {replica.addresses[1]}: {held:,} parameters"
        assert shard.startswith(answers)
        assert mentions(shard, "memory", "disk")
        assert found["layout"]["values"]["fingerprint"] == replica.engine.layout.fingerprint
        assert len(replica.engine.core.state.roster) == 2
        assert fleet.digests() == undisturbed


async def test_each_problem_of_a_shard_is_a_warning_with_its_remedy(tmp_path, monkeypatch):
    monkeypatch.setattr(machine, "memory_limit", lambda: 10**8)
    async with running(tmp_path, 4) as replica:
        for number, advertise in ((1, NOWHERE), (2, replica.address)):
            await replica.stop_shard(number)
            replica.start_shard(number, advertise=advertise)
        await replica.stop_shard(3)
        shards = replica.engine.shards
        await until(lambda: shards.advertised[1:3] == [NOWHERE, replica.address])
        await until(lambda: not shards.views[3].is_connected)
        small, unreachable, foreign, missing = await of_shards(replica.address)
    assert {x[0] for x in (small, unreachable, foreign, missing)} == {"warn"}
    assert small[2].startswith("it usually needs 300.0 MB")
    assert unreachable[1] == f"shard 1 of the leader: {NOWHERE}: nothing listens there"
    assert unreachable[2].endswith("through the leader")
    assert foreign[2].startswith("correct that shard's --advertise")
    assert mentions(missing[1], "shard 3", replica.addresses[3], "UNAVAILABLE")


async def test_routes_to_shards_are_checked_without_the_right_to_the_status(tmp_path, monkeypatch):
    async def denied(*_):
        raise DilocoError(Reason.PERMISSION_DENIED, "not for learners")

    monkeypatch.setattr(AdminService, "GetStatus", unary(denied))
    async with running(tmp_path, 2) as replica:
        await replica.stop_shard(0)
        found = await of_shards(replica.address, "--role", "shard")
    assert [x[0] for x in found] == ["warn", "ok"]
    assert lines_mention(
        [x[1] for x in found], *((f"shard {i}", replica.addresses[i]) for i in (0, 1))
    )


async def test_the_shards_of_a_standby_are_checked_too(tmp_path, monkeypatch):
    get_run = AdminService.GetRun
    following = []

    async def leads_or_follows(service, request, context):
        if service._board.require_leading().engine in following:
            await refuse(context, DilocoError(Reason.NOT_LEADING, "follows"))
        return await get_run(service, request, context)

    monkeypatch.setattr(AdminService, "GetRun", leads_or_follows)
    async with running(tmp_path / "a", 2) as leader, running(tmp_path / "b", 2) as standby:
        following.append(standby.engine)
        await standby.stop_shard(1)
        await until(lambda: not standby.engine.shards.views[1].is_connected)
        found = await of_shards(f"{standby.address},{leader.address}", "--role", "synchronizer")
    assert [x[0] for x in found] == ["ok", "ok", "ok", "warn"]
    assert found[3][1].startswith(f"shard 1 of standby {standby.address} at")


async def test_the_address_of_a_shard_is_recognised(tmp_path):
    async with running(tmp_path, 2) as replica:
        shard = replica.addresses[0]
        found = await doctor(shard, code=64)
        assert mentions(found["address"]["detail"], shard, "shard", "synchronizer")
        found = await doctor(f"{shard},{replica.address}", "--probe-seconds", 0)
        assert having("warn", found) == {"address"}


async def test_a_model_of_terabytes_is_sized_without_being_built_or_fixing_the_layout():
    async with serving() as fleet:
        model = ("--model", f"{__name__}:huge")
        found = await doctor(fleet.address, *model, "--probe-seconds", 0, code=75)
        assert having("fail", found) == {"memory"}
        assert found["layout"]["detail"].startswith("400,000,000,055 parameters"), "tied ones once"
        assert fleet.engine.layout is None
        await fleet.seeded("a")
        found = await doctor(fleet.address, *model, code=65)
        assert "'a.weight' has shape (100000000000, 4) here" in found["layout"]["detail"]
        found = await doctor(fleet.address, "--model", "no_such:thing", code=64)
        assert "No module named 'no_such'" in found["layout"]["detail"]


@pytest.mark.parametrize("script", ["raise SystemExit(2)", "raise ValueError('a; b')"])
async def test_script_that_runs_on_import_gets_a_remedy(tmp_path, monkeypatch, script):
    (tmp_path / "unguarded.py").write_text(script)
    monkeypatch.syspath_prepend(tmp_path)
    async with serving() as fleet:
        found = await doctor(fleet.address, "--model", "unguarded:Model", code=64)
    assert found["layout"]["detail"].startswith("importing unguarded:Model raises")
    assert "give --model" in found["layout"]["detail"]


async def test_without_a_fleet_of_diloco_run_the_address_is_asked_for():
    with pytest.raises(DilocoError, match="give the --address"):
        await invoke()


async def test_a_model_that_keeps_weak_references_to_its_parameters_is_sized():
    async with serving() as fleet:
        found = await doctor(fleet.address, "--model", f"{__name__}:recurrent")
    assert found["layout"]["detail"].startswith("160 parameters")


@pytest.mark.parametrize("way", list(Way))
async def test_a_slow_link_is_measured_no_better_than_it_is(way):
    async with serving() as fleet:
        with Proxies() as proxies:
            link = proxies.link("slow", fleet.address)
            link.limit(1e6, way)
            link.delay(0.01)
            found = await doctor(link.address, "--step-seconds", 0.01)
    assert 0 < found[f"{way}load"]["values"]["bytes_per_s"] < 1.3e6
    assert found["round_trip"]["values"]["round_trip_s"] >= 0.02
    assert having("warn", found) == {"round_trip"}


async def test_another_clock_and_another_release_are_warnings(monkeypatch):
    monkeypatch.setattr(probe, "wall", lambda: time.time() + 600)
    monkeypatch.setattr(probe, "version", lambda: "9.9")
    async with serving() as fleet:
        found = await doctor(fleet.address)
    assert having("warn", found) == {"clock", "versions"}
    assert found["clock"]["values"]["offset_s"] == pytest.approx(600, abs=10)
    assert "behind the leader" in found["clock"]["detail"]


async def test_a_budget_that_is_spent_is_not_taken_for_a_bad_link(monkeypatch):
    monkeypatch.setattr(probe, "PEER_BYTES", 0)
    async with serving() as fleet:
        found = await doctor(fleet.address, "--role", "synchronizer")
    assert having("skip", found) == {"upload", "download", "data", "layout"}


async def test_a_relay_needs_no_model():
    async with serving() as fleet:
        found = await doctor(fleet.address, "--role", "relay", "--probe-seconds", 0)
    assert having("skip", found) == {"upload", "download", "data", "layout"}
    assert found["memory"]["values"]["needed_bytes"] == 300e6


async def test_incompatible_protocols_fail_and_name_the_side_to_upgrade(monkeypatch):
    monkeypatch.setattr("decoupled_diloco.rpc.wire.ours", lambda: ProtocolRange(8, 9))
    async with serving() as fleet:
        found = await doctor(fleet.address, code=65)
    assert "upgrade the synchronizer first" in found["versions"]["detail"]


async def test_an_address_that_is_dead_fails_alone_and_warns_beside_a_leader():
    lines = (await invoke("--address", NOWHERE)).stdout.splitlines()
    assert lines[0] == f"fail  address     {NOWHERE}: nothing listens there"
    assert "-> check the port" in lines[1]
    async with serving() as fleet:
        assert having("warn", await doctor(f"{NOWHERE},{fleet.address}")) == {"address"}


@pytest.mark.parametrize(("error", "word"), [(socket.gaierror, "DNS"), (TimeoutError, "firewall")])
async def test_names_and_routes_have_remedies_of_their_own(monkeypatch, error, word):
    def connect(*_):
        raise error

    monkeypatch.setattr(socket, "create_connection", connect)
    assert word in (await doctor(NOWHERE, code=75))["address"]["remedy"]


async def test_foreign_service_is_distinguished_from_a_closed_port(monkeypatch):
    monkeypatch.setattr(contact, "ADMIN_DEADLINE_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        found = await doctor(f"127.0.0.1:{silent.getsockname()[1]}", code=75)
    assert "gRPC port" in found["address"]["remedy"]


async def test_standbys_alone_are_not_enough(monkeypatch):
    async def follows(*_):
        raise DilocoError(Reason.NOT_LEADING, "follows")

    monkeypatch.setattr(AdminService, "GetRun", unary(follows))
    async with serving() as fleet:
        assert (await doctor(fleet.address, code=75))["address"]["reason"] == "NOT_LEADING"


async def test_certificates_are_tried_on_the_real_port(tmp_path, caplog):
    ours, other = Authority(tmp_path), Authority(tmp_path, "other")
    async with serving(security=ours.server()) as fleet:

        async def shown(files, ca=ours.ca, code=0):
            flags = ("--tls-cert", files.cert, "--tls-key", files.key, "--tls-ca", ca)
            return await doctor(fleet.address, *flags, code=code)

        found = await shown(ours.learner())
        assert having("ok", found) == set(Check) - {"data", "layout"}
        assert "learner/learner-0" in found["tls"]["detail"]
        assert "PERMISSION_DENIED" not in caplog.text, "that would raise an alert on the hub"
        assert having("warn", await shown(ours.security(Role.VIEWER, "v"))) == {"tls"}
        assert having("fail", await shown(ours.learner(), other.ca, 75)) == {"tls"}
        assert having("fail", await shown(ours.learner(), tmp_path / "none", 64)) == {"tls"}
    assert "--insecure" in (await doctor("192.0.2.1:50051", code=64))["tls"]["remedy"]


async def test_the_corpus_of_the_shipped_trainer_is_read_to_its_last_byte(tmp_path):
    (tmp_path / "text.txt").write_text("some words to learn\n" * 500)
    info = write_corpus(
        ["text.txt"], tmp_path / "data", build_tokenizer("bytes"), sequence_length=8
    )
    trainer = TrainSettings(corpus_hash=info.hash, sequence_length=8)
    async with serving(settings=make_settings(trainer_json=trainer.to_json())) as fleet:
        assert having("ok", await doctor(fleet.address)) == set(Check)
        found = await doctor(fleet.address, "--run-dir", "elsewhere", code=64)
        assert found["data"]["reason"] == "DATA_MISSING"
        tokens = tmp_path / "data" / TRAIN_FILE
        tokens.write_bytes(tokens.read_bytes()[:-1] + b"?")
        assert (await doctor(fleet.address, code=65))["data"]["reason"] == "DATA_MISMATCH"

"""The synchronizer as a process of its own: exit codes, one line per error, health, drain."""

import asyncio
import contextlib
import functools
import json
import re
import signal
import socket
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from benchmarks.harness.polling import wait_for
from decoupled_diloco.codecs import get_codec, payload_digest
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.rpc.channel import error_from_rpc
from decoupled_diloco.rpc.settings_proto import settings_from_proto
from decoupled_diloco.rpc.wire import tensors_to
from decoupled_diloco.v1 import (
    admin_pb2,
    admin_pb2_grpc,
    replication_pb2,
    replication_pb2_grpc,
    synchronizer_pb2_grpc,
    types_pb2,
)
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.cli import main
from synchronizer_server.server import Server
from synchronizer_server.settings import ServerSettings
from synchronizer_server.store.disk import DiskStore
from tests.support.messages import lines_mention
from tests.support.synchronizer.fake_learner import TENSORS, layout_of, make_settings
from tests.support.synchronizer.served_process import FLAGS, Served
from tests.support.synchronizer.vectors import vector_for

pytestmark = pytest.mark.integration

PATIENCE_S = 60.0


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Served]]:
    """Starts synchronizers, and leaves none behind."""
    with contextlib.ExitStack() as stack:
        yield functools.partial(Served, stack, tmp_path)


COMMAND_LINES: dict[str, tuple[list[str], int, list[str]]] = {
    "unknown flag": (["--quorun", "1"], 64, ["CONFIG_UNKNOWN_KEY", "--quorum"]),
    "unknown key": (
        ["--config", "{directory}/config.toml"],
        64,
        ["CONFIG_UNKNOWN_KEY", "quorun", "did you mean quorum", "config.toml"],
    ),
    "quorum above learners": (
        ["--quorum", "2"], 64, ["QUORUM_ABOVE_LEARNERS", "quorum is 2", "1 learners"]
    ),
    "no address": (["--address", "nowhere"], 64, ["CONFIG_INVALID", "host:port"]),
    "no address of a page": (["--http-address", "8080"], 64, ["CONFIG_INVALID", "host:port"]),
    "trainer file": (["--trainer-json-file", "/no/such"], 64, ["CONFIG_INVALID", "/no/such"]),
}  # fmt: skip


@pytest.mark.parametrize("name", COMMAND_LINES)
def test_invalid_settings_give_a_one_line_error(
    name: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    flags, code, words = COMMAND_LINES[name]
    (tmp_path / "config.toml").write_text("[run]\nquorun = 1\n")
    flags = [flag.format(directory=tmp_path) for flag in flags]
    monkeypatch.setattr(sys, "argv", ["diloco-synchronizer", "serve", *FLAGS, *flags])
    with pytest.raises(SystemExit) as caught:
        main()
    (line,) = capsys.readouterr().err.splitlines()
    assert caught.value.code == code
    assert line.startswith(f"error: {words[0]}: ")
    assert all(word in line for word in words), line


@pytest.mark.parametrize(
    ("changes", "reason", "word"),
    [
        ({"address": "0.0.0.0:0", "peers": "127.0.0.1:1"}, Reason.CONFIG_CONFLICT, "--insecure"),
        ({"http_address": "0.0.0.0:0"}, Reason.CONFIG_CONFLICT, "--insecure"),
        ({"journal": Path("/dev/null/x")}, Reason.STORAGE_FAILED, "/dev/null/x"),
        ({"store": Path("/dev/null")}, Reason.STORAGE_FAILED, "/dev/null"),
        ({"redis": "redis://127.0.0.1:1"}, Reason.MEMBERSHIP_UNAVAILABLE, "127.0.0.1:1"),
    ],
    ids=["peers without TLS", "page not on loopback", "journal", "store is a file", "no redis"],
)
def test_a_failed_start_exits_with_its_reason(
    tmp_path: Path, changes: dict[str, object], reason: Reason, word: str
) -> None:
    settings = {"address": "127.0.0.1:0", "store": tmp_path / "store"} | changes
    with pytest.raises(DilocoError) as caught:
        asyncio.run(serve_with(settings))
    assert caught.value.reason is reason
    assert word in caught.value.message


async def serve_with(settings: dict[str, object]) -> int:
    return await Server(make_settings(), ServerSettings(**settings)).serve()


@pytest.mark.parametrize("flag", ["--address", "--http-address"])
def test_a_port_in_use_is_one_line_and_exit_64(flag: str, start: Callable[..., Served]) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        process = start(flag, f"127.0.0.1:{port}")
        assert process.wait() == 64
    (line,) = [x for x in process.output().splitlines() if x.startswith("error: ")]
    assert line.startswith(f"error: PORT_IN_USE: cannot listen on 127.0.0.1:{port}")
    assert "Traceback" not in process.output()


def test_the_status_page_agrees_with_the_status_rpc(start: Callable[..., Served]) -> None:
    process = start("--http-address", "127.0.0.1:0", "--drain-s", "60")
    with process.channel() as channel:
        status = admin_pb2_grpc.AdminServiceStub(channel).GetStatus(
            admin_pb2.GetStatusRequest(), wait_for_ready=True
        )
    wait_for(lambda: "status page at" in process.output())
    (url,) = re.findall(r"status page at (\S+)", process.output())
    with urllib.request.urlopen(f"{url}status.json") as answer:
        facts = json.load(answer)
    assert facts["address"] == f"127.0.0.1:{process.port}"
    assert facts["leader"]["leader_id"] == status.claim.leader_id
    assert lines_mention([x["text"] for x in facts["events"]], ("term 1", "step 0"))
    with urllib.request.urlopen(url) as answer:
        assert b"<title>" in answer.read()
    with urllib.request.urlopen(f"{url}metrics") as answer:
        assert b"\ndiloco_leader 1.0\n" in answer.read()
    process.send_signal(signal.SIGTERM)
    assert process.wait() == 143, "who looks is no reason to stay"


def test_plaintext_to_another_machines_redis_is_refused(start: Callable[..., Served]) -> None:
    process = start("--redis", "redis://:s3cret@redis.invalid")
    assert process.wait() == 64
    assert "--insecure" in process.output()
    assert "s3cret" not in process.output()


def test_a_standby_names_an_unreachable_redis_without_its_password(
    start: Callable[..., Served], tmp_path: Path
) -> None:
    key = tmp_path / "key"
    key.write_text("a key of sixteen bytes")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        where = f"127.0.0.1:{closed.getsockname()[1]}"
        redis = f"redis://user:s3cret@{where}"
        process = start("--redis", redis, "--peers", where, "--key-file", str(key))
        wait_for(lambda: f"Redis at {where} does not answer" in process.output())
    assert "s3cret" not in process.output()


def refused(call: Callable[[], object]) -> tuple[DilocoError, grpc.StatusCode]:
    with pytest.raises(grpc.RpcError) as caught:
        call()
    return error_from_rpc(caught.value), caught.value.code()


class Health:
    """The health of one service, over a stream that began before."""

    def __init__(self, channel: grpc.Channel, service: str) -> None:
        stub = health_pb2_grpc.HealthStub(channel)
        self._call = stub.Watch(health_pb2.HealthCheckRequest(service=service))

    def next(self) -> str:
        return health_pb2.HealthCheckResponse.ServingStatus.Name(next(self._call).status)


def test_health_drain_and_what_is_not_served(start: Callable[..., Served]) -> None:
    process = start("--log-format", "json")
    with process.channel() as channel:
        health = [Health(channel, x) for x in ("", "decoupled_diloco.v1.SynchronizerService")]
        seen = [h.next() for h in health]
        assert set(seen) <= {"SERVING", "NOT_SERVING"}
        while set(seen) != {"SERVING"}:
            seen = [s if s == "SERVING" else h.next() for s, h in zip(seen, health, strict=True)]
        admin = admin_pb2_grpc.AdminServiceStub(channel)
        alone, _ = refused(lambda: admin.Promote(admin_pb2.PromoteRequest(lost_hub=True)))
        assert alone.reason is Reason.LEADS_ALREADY
        replicate = replication_pb2_grpc.ReplicationServiceStub(channel).Replicate
        error, code = refused(lambda: next(replicate(iter([replication_pb2.ReplicateRequest()]))))
        assert error.reason is Reason.UNIMPLEMENTED
        assert code is grpc.StatusCode.UNIMPLEMENTED
        error, _ = refused(lambda: admin.GetRun(admin_pb2.GetRunRequest(protocol_version=9)))
        assert error.reason is Reason.PROTOCOL_MISMATCH
        run = admin.GetRun(admin_pb2.GetRunRequest(protocol_version=PROTOCOL_VERSION))
        assert settings_from_proto(run.settings).num_fragments == 4
        process.send_signal(signal.SIGTERM)
        assert [h.next() for h in health] == ["NOT_SERVING"] * 2
        assert process.wait() == 143
    assert all(line.startswith("{") for line in process.output().splitlines()), process.output()


class Trainer:
    """A learner of one process, in blocking calls."""

    def __init__(self, channel: grpc.Channel) -> None:
        self._stub = synchronizer_pb2_grpc.SynchronizerServiceStub(channel)
        self.admin = admin_pb2_grpc.AdminServiceStub(channel)
        self.joined = self._stub.Join(
            pb.JoinRequest(
                protocol_version=PROTOCOL_VERSION,
                learner_id="a",
                request_id="request",
                tensors=tensors_to(TENSORS),
            )
        )
        self.layout = layout_of(settings_from_proto(self.joined.settings))

    def seed(self) -> None:
        for fragment in self.layout.fragments:
            vector = vector_for(fragment.index, fragment.num_elements, 0)
            answer = self._push("fp32", vector, fragment.index, kind=pb.PUSH_KIND_SEED)
            assert answer.outcome == pb.PUSH_OUTCOME_ACCEPTED, answer

    def _push(self, codec: str, vector: object, fragment: int, **fields: object) -> pb.PushResponse:
        payload = bytes(get_codec(codec).encode(vector.numpy()))
        encoding = types_pb2.Encoding(
            codec=codec,
            num_elements=vector.numel(),
            payload_bytes=len(payload),
            digest=payload_digest(payload),
        )
        header = pb.PushHeader(
            learner_id="a",
            incarnation=self.joined.incarnation,
            term=self.joined.claim.term,
            fragment=fragment,
            encoding=encoding,
            **fields,
        )
        chunk = types_pb2.Chunk(data=payload)
        return self._stub.Push(iter([pb.PushRequest(header=header), pb.PushRequest(chunk=chunk)]))

    def train(self, num_rounds: int) -> None:
        """Reports steps and answers pulls until so many rounds are accepted."""
        steps, local_step = [self.joined.local_step], self.joined.local_step

        def requests() -> Iterator[pb.ReportRequest]:
            hello = pb.ReportHello(learner_id="a", incarnation=self.joined.incarnation)
            yield pb.ReportRequest(hello=hello)
            while not done:
                if steps:
                    clock = types_pb2.Clock(own_step=steps.pop() + 1)
                    step = pb.InnerStep(clock=clock, num_tokens=8, num_steps=1)
                    yield pb.ReportRequest(inner_step=step)
                time.sleep(0.002)

        done: list[bool] = []
        call = self._stub.Report(requests())
        for message in call:
            if message.WhichOneof("kind") != "pull":
                continue
            local_step += 1
            self._answer(message.pull, local_step)
            num_rounds -= 1
            if not num_rounds:
                break
            steps.append(local_step)
        done.append(True)
        wait_for(lambda: self.status().global_step == message.pull.global_step)
        call.cancel()

    def status(self) -> admin_pb2.GetStatusResponse:
        return self.admin.GetStatus(admin_pb2.GetStatusRequest())

    def _answer(self, pull: pb.Pull, local_step: int) -> None:
        versions = {v.fragment: v.version for v in self.status().versions}
        vector = vector_for(pull.fragment, self.layout.fragments[pull.fragment].num_elements, 1)
        answer = self._push(
            self.joined.settings.codec_up,
            vector,
            pull.fragment,
            kind=pb.PUSH_KIND_OUTER_GRADIENT,
            global_step=pull.global_step,
            base=versions[pull.fragment],
            local_step=local_step,
            num_tokens=8,
            num_steps=1,
        )
        assert answer.outcome == pb.PUSH_OUTCOME_ACCEPTED, answer


def test_a_killed_run_resumes_completes_and_survives_damage(
    start: Callable[..., Served], tmp_path: Path
) -> None:
    """The first process is killed, the second completes the run, and the others find damage."""
    first = start("--total-global-steps", "4")
    with first.channel() as channel:
        trainer = Trainer(channel)
        assert trainer.joined.seed
        trainer.seed()
        trainer.train(2)
        versions = [v.SerializeToString() for v in trainer.status().versions]
    first.kill()

    second = start("--total-global-steps", "4")
    with second.channel() as channel:
        trainer = Trainer(channel)
        assert [v.SerializeToString() for v in trainer.status().versions] == versions
        assert (trainer.joined.incarnation.term, trainer.joined.incarnation.number) == (2, 2)
        assert not trainer.joined.seed
        trainer.train(2)
        wait_for(lambda: trainer.status().state == "complete")
        wait_for(lambda: trainer.status().snapshot.complete == "2.4")
        versions = [v.version.digest for v in trainer.status().versions]
        second.send_signal(signal.SIGTERM)
        assert second.wait() == 0

    damage_checkpoints(tmp_path / "store/group-000")
    third = start(f"--address=127.0.0.1:{second.port}")  # which it must bind twice
    wait_for(lambda: "resuming at global step 4" in third.output())
    assert "to snapshot 2.4" in third.output()
    third.kill()
    with contextlib.closing(DiskStore(tmp_path / "store", "run")) as store:
        assert [v.digest for v in store.check().record.versions] == versions

    damage_checkpoints(tmp_path / "store/group-000")
    damage_checkpoints(tmp_path / "store/snapshots")
    fourth = start()
    assert fourth.wait() == 74
    assert fourth.output().splitlines()[-1].startswith("error: STORE_CORRUPT: "), fourth.output()


def damage_checkpoints(folder: Path) -> None:
    for path in folder.rglob("*.checkpoint"):
        data = bytearray(path.read_bytes())
        data[-1] ^= 1
        path.write_bytes(bytes(data))

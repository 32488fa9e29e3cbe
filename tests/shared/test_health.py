"""``diloco-health``: exit codes, messages and light imports."""

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent import futures
from contextlib import closing
from pathlib import Path

import grpc
import pytest
from click.testing import CliRunner, Result
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from decoupled_diloco import health as ours
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.telemetry.journal import Journal
from tests.support.messages import mentions


@pytest.fixture
def service() -> Iterator[tuple[str, health.HealthServicer]]:
    """A health service and its address."""
    servicer = health.HealthServicer()
    server = grpc.server(futures.ThreadPoolExecutor(2))
    health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"127.0.0.1:{port}", servicer
    server.stop(None).wait()


def ask(*arguments: str) -> Result:
    result = CliRunner().invoke(ours.cli, list(arguments), standalone_mode=False)
    if isinstance(result.exception, Exception):
        raise result.exception
    return result


def unwell(*arguments: str) -> str:
    with pytest.raises(DilocoError) as caught:
        ask(*arguments)
    assert caught.value.reason is Reason.UNAVAILABLE
    return caught.value.message


def test_server_is_healthy_while_serving(service) -> None:
    address, servicer = service
    servicer.set("", health_pb2.HealthCheckResponse.SERVING)
    assert ask("serving", address).return_value == 0
    servicer.set("", health_pb2.HealthCheckResponse.NOT_SERVING)
    assert "answers NOT_SERVING" in unwell("serving", address)


def test_missing_server_is_unhealthy() -> None:
    assert "127.0.0.1:1 does not answer" in unwell("serving", "127.0.0.1:1", "--timeout", "0.5")


def test_a_probe_may_ask_for_a_step_since_the_start(tmp_path):
    arguments = ("writing", str(tmp_path), "--name=a", "--stepped")
    (tmp_path / "metrics").mkdir()
    for kind, is_healthy in (
        ("start", False), ("offline", False), ("step", True), ("offline", True),
        ("start", False), ("joined", False), ("step", True),
    ):  # fmt: skip
        with closing(Journal(tmp_path / "metrics/a.jsonl")) as writer:
            writer.write(kind)
        if is_healthy:
            assert ask(*arguments).return_value == 0
        else:
            assert "has no step" in unwell(*arguments)


def test_learner_is_healthy_while_it_writes_its_steps(tmp_path: Path) -> None:
    name = tmp_path / "learner-id"
    arguments = ("writing", str(tmp_path), "--name-file", str(name), "--max-age", "60")
    assert mentions(unwell(*arguments), name, "read")
    name.write_text("learner-7\n")
    assert mentions(unwell(*arguments), "learner-7.jsonl", "read")
    journal = tmp_path / "metrics" / "learner-7.jsonl"
    journal.parent.mkdir()
    journal.touch()
    assert ask(*arguments).return_value == 0
    os.utime(journal, (0, 0))
    assert "the limit is 60 s" in unwell(*arguments)
    assert ask("writing", str(tmp_path), "--name", "learner-7").return_value == 0


def test_it_imports_neither_torch_nor_our_messages() -> None:
    script = (
        "import sys; sys.modules['torch'] = None; sys.modules['decoupled_diloco.v1'] = None; "
        "from decoupled_diloco.health import main; main()"
    )
    command = [sys.executable, "-c", script, "serving", "127.0.0.1:1", "--timeout", "0.5"]
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    assert done.returncode == 75
    assert done.stderr.startswith("error: UNAVAILABLE: 127.0.0.1:1 does not answer")

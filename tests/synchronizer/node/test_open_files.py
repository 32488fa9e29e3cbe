"""A server raises its limit on open files, and refuses connections before it runs out of them."""

import asyncio
import contextlib
import errno
import json
import resource

import pytest
from click.testing import CliRunner

from decoupled_diloco import open_files
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.files import storage_errors
from decoupled_diloco.security.credentials import PLAINTEXT
from diloco_fleet.commands.plan import command as plan
from diloco_fleet.doctor.machine import check_open_files
from synchronizer_server import server
from synchronizer_server.node import ports
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.settings import ServerSettings
from tests.support.run_settings import paper_settings

SETTINGS = ServerSettings(address="127.0.0.1:0")
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])


def test_every_server_raises_its_soft_limit(monkeypatch):
    for name in ("tune_allocator", "use_threads"):
        monkeypatch.setattr(server, name, lambda *_, **__: None)
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (open_files.highest_limit() - 1, before[1]))
        server._prepare_process(SETTINGS)
        assert open_files.current_limit() == open_files.highest_limit()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.asyncio
async def test_a_full_server_refuses_connections_until_one_ends_and_logs_why(monkeypatch, caplog):
    monkeypatch.setattr(open_files, "current_limit", lambda: 6)
    served = ports.Ports(SETTINGS, paper_settings(), PLAINTEXT, Refusals())
    writers = []

    async def is_accepted() -> bool:
        reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
        writers.append(writer)
        writer.write(HTTP2_PREFACE)
        with contextlib.suppress(ConnectionError):
            return bool(await reader.read(1))
        return False

    await served.start()
    try:
        async with asyncio.timeout(30):
            assert [await is_accepted() for _ in range(4)] == [True, True, True, False]
            writers[0].close()
            while not await is_accepted():
                writers.pop().close()
    finally:
        for writer in writers:
            writer.close()
        await served.stop()
    assert "refuses connections beyond 3" in caplog.text
    assert "ulimit -Hn" in caplog.text


def test_a_storage_error_names_the_limit(tmp_path):
    with pytest.raises(DilocoError, match="ulimit -Hn"), storage_errors(tmp_path, "writing"):
        raise OSError(errno.EMFILE, "Too many open files")


@pytest.mark.parametrize(
    ("limit", "num_learners", "is_server", "status"),
    [
        (1024, 4, True, "warn"),
        (4096, 4, True, "ok"),
        (4096, 999, True, "warn"),
        (1024, 4, False, "ok"),
    ],
)
def test_the_doctor_warns_of_a_low_limit(limit, num_learners, is_server, status):
    run = paper_settings(num_learners=num_learners)
    assert check_open_files(limit, run, is_server=is_server).status == status


def test_the_plan_gives_the_limit_for_its_ranks():
    words = ["--params=1e9", "-M2", "-K1", "-H24", "--codec=int4", "--step=2s", "--chips=1024"]
    text = CliRunner().invoke(plan, words, catch_exceptions=False).output
    assert "hard limit of 2,048 open files" in " ".join(text.split())
    assert json.loads(CliRunner().invoke(plan, [*words, "--json"]).output)["open_files"] == 2048

"""The S3 client against a stand-in server on loopback that fails or stays silent."""

from __future__ import annotations

import os
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage import objects
from decoupled_diloco.values.urls import Url

s3fs = pytest.importorskip("s3fs")

OBJECT = Url("s3://bucket/object")


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"  # The client waits for "100 Continue".

    def answer(self):
        content = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.awake.wait()
        status, body = 200, b"<Result><UploadId>1</UploadId></Result>"
        if self.command == "PUT" and self.server.refusals:
            status, body = self.server.refusals.pop(), b"<Error><Code>Busy</Code></Error>"
        elif self.command == "PUT":
            self.server.parts.append(content)
        self.send_response(status)
        self.send_header("ETag", '"1"')
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_PUT = do_POST = do_DELETE = answer  # noqa: N815

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def server():
    with (
        ThreadingHTTPServer(("127.0.0.1", 0), Handler) as http,
        pytest.MonkeyPatch.context() as env,
    ):
        for name in [x for x in os.environ if x.startswith(("AWS_", "FSSPEC_"))]:
            env.delenv(name)
        for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "BOTO_CONFIG"):
            env.setenv(name, os.devnull)
        env.setenv("AWS_EC2_METADATA_DISABLED", "true")
        env.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{http.server_port}")
        env.setenv("AWS_ACCESS_KEY_ID", "key")
        env.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        env.setenv("no_proxy", "127.0.0.1")
        env.setattr(objects, "_FIRST_BACKOFF_S", 0.0001)
        s3fs.S3FileSystem.clear_instance_cache()
        threading.Thread(target=http.serve_forever, args=(0.01,), daemon=True).start()
        yield http
        http.shutdown()
        s3fs.S3FileSystem.clear_instance_cache()


@pytest.fixture
def s3(server):
    server.refusals, server.parts, server.awake = [], [], threading.Event()
    server.awake.set()
    return server


def test_an_upload_survives_passing_errors(s3):
    s3.refusals += [429, 500, 502, 503, 504, 500, 503]
    objects.write(OBJECT, [b"weights"])
    assert s3.parts == [b"weights"]


def test_an_upload_fails_after_eight_attempts(s3):
    s3.refusals += [500] * 9
    with pytest.raises(DilocoError) as caught:
        objects.write(OBJECT, [b"weights"])
    assert (caught.value.reason, len(s3.refusals)) == (Reason.STORAGE_FAILED, 1)


def test_all_parts_but_the_last_have_one_size(s3, monkeypatch):
    monkeypatch.setattr(objects, "BLOCK_BYTES", 2 << 20)
    monkeypatch.setitem(vars(objects._resolve(OBJECT)[0]), "default_block_size", 5 << 20)
    blocks = [os.urandom(size << 18) for size in (3, 18, 7, 26, 1, 24)]
    objects.write(OBJECT, blocks)
    assert [len(x) >> 18 for x in s3.parts] == [24, 24, 24, 7]
    assert b"".join(s3.parts) == b"".join(blocks)


def test_the_check_at_a_start_does_not_wait_for_a_silent_server(s3, monkeypatch, caplog):
    monkeypatch.setattr(objects, "CHECK_WAIT_S", 0.01)
    s3.awake.clear()
    objects.check_writable(Url("s3://bucket/run"))
    assert [x.levelname for x in caplog.records if x.name == objects.__name__] == ["WARNING"]
    assert not s3.parts
    s3.awake.set()
    [check] = [x for x in threading.enumerate() if x.name == "check-storage"]
    check.join()

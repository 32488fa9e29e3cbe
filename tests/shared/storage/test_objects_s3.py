"""The S3 client against a stand-in server on loopback that fails or stays silent."""

import base64
import gc
import hashlib
import os
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

import fsspec
import pytest

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.storage import objects
from decoupled_diloco.storage.objects import PARALLEL_PARTS
from decoupled_diloco.values.urls import Url

s3fs = pytest.importorskip("s3fs")

OBJECT = Url("s3://bucket/object")


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"  # The client waits for "100 Continue".

    def answer(self):
        content = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.awake.wait()
        status, body = 200, b"<Result><UploadId>1</UploadId></Result>"
        number = int(parse_qs(urlsplit(self.path).query).get("partNumber", [0])[0])
        self.server.requests.append(self.headers)
        if self.command in ("GET", "HEAD"):
            body = b"".join(x for _, x in sorted(self.server.parts.items())) + self.server.added
        elif self.command == "PUT" and self.server.refusals:
            status, body = self.server.refusals.pop(), b"<Error><Code>Busy</Code></Error>"
        elif self.command == "PUT":
            self.server.on_part(number)
            self.server.parts[number] = content
        else:
            self.server.others.append((self.command, content))
        self.send_response(status)
        self.send_header("ETag", f'"{number}"')
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = answer  # noqa: N815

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
        gc.collect()  # s3fs closes a client on whichever loop runs then, such as a later test's.


@pytest.fixture
def s3(server):
    server.refusals, server.parts, server.awake = [], {}, threading.Event()
    server.others, server.on_part = [], lambda _: None
    server.requests, server.added = [], b""
    server.awake.set()
    return server


def test_an_upload_survives_passing_errors(s3):
    s3.refusals += [429, 500, 502, 503, 504, 500, 503]
    objects.write(OBJECT, [b"weights"])
    assert s3.parts == {1: b"weights"}


def test_an_upload_fails_after_eight_attempts(s3):
    s3.refusals += [500] * 9
    with pytest.raises(DilocoError) as caught:
        objects.write(OBJECT, [b"weights"])
    assert (caught.value.reason, len(s3.refusals)) == (Reason.STORAGE_FAILED, 1)


@pytest.fixture
def small_parts(s3, monkeypatch):
    """Makes parts of 6 MiB."""
    monkeypatch.setattr(objects, "BLOCK_BYTES", 2 << 20)
    monkeypatch.setattr(objects, "PART_BYTES", 5 << 20)


def test_all_parts_but_the_last_have_one_size(s3, small_parts):
    blocks = [os.urandom(size << 18) for size in (3, 18, 7, 26, 1, 24)]
    objects.write(OBJECT, blocks)
    parts = [x for _, x in sorted(s3.parts.items())]
    assert [len(x) >> 18 for x in parts] == [24, 24, 24, 7]
    assert b"".join(parts) == b"".join(blocks)


def test_a_huge_object_goes_on_in_larger_parts(s3, small_parts, monkeypatch):
    monkeypatch.setattr(objects, "_NUM_SMALL_PARTS", 2)
    objects.write(OBJECT, [bytes(20 << 20)])
    assert {number: len(x) >> 20 for number, x in s3.parts.items()} == {1: 6, 2: 6, 3: 8}


def test_a_configured_block_size_is_the_size_of_a_part(s3, small_parts, monkeypatch):
    monkeypatch.setitem(fsspec.config.conf, "s3", {"default_block_size": 8 << 20})
    objects.write(OBJECT, [bytes(10 << 20)])
    assert {number: len(x) >> 20 for number, x in s3.parts.items()} == {1: 8, 2: 2}


def test_parts_travel_together_and_are_listed_in_order(s3, small_parts):
    """The first part ends only once the last has begun, so all others have passed beside it."""
    last_began, count = threading.Event(), PARALLEL_PARTS + 2
    waits = []

    def on_part(number):
        if number == 1:
            waits.append(last_began.wait(20))
        elif number == count:
            last_began.set()

    s3.on_part = on_part
    objects.write(OBJECT, [bytes(6 << 20)] * count)
    listed = re.findall(rb"<PartNumber>(\d+)</PartNumber><ETag>\D+(\d+)", s3.others[-1][1])
    assert (waits, listed) == ([True], [(b"%d" % x, b"%d" % x) for x in range(1, count + 1)])


def test_an_upload_reads_no_further_than_the_parts_in_flight(s3, small_parts):
    def blocks():
        for _ in range(3 * PARALLEL_PARTS):
            taken.append(bytes(6 << 20))
            yield taken[-1]

    taken, counts = [], []
    full = threading.Barrier(PARALLEL_PARTS, lambda: counts.append(len(taken)), timeout=20)
    s3.on_part = lambda _: full.wait()
    objects.write(OBJECT, blocks())
    assert counts == [PARALLEL_PARTS, 2 * PARALLEL_PARTS, 3 * PARALLEL_PARTS]


def test_a_refused_part_aborts_the_upload(s3, small_parts):
    s3.refusals.append(400)
    with pytest.raises(DilocoError):
        objects.write(OBJECT, [bytes(6 << 20)] * 2)
    assert [method for method, _ in s3.others] == ["POST", "DELETE"]


def test_a_part_carries_its_digest_and_no_checksum_of_the_clients(s3):
    objects.write(OBJECT, [b"weights"])
    [part] = [x for x in s3.requests if "Content-MD5" in x]
    assert base64.b64decode(part["Content-MD5"]) == hashlib.md5(b"weights").digest()
    assert not [name for name in part if "checksum" in name.lower()]


def test_an_upload_fails_if_the_server_holds_other_bytes(s3):
    s3.added = b"0\r\nx-amz-checksum-crc32"
    with pytest.raises(DilocoError, match="other bytes") as caught:
        objects.write(OBJECT, [b"weights"])
    assert caught.value.reason is Reason.STORAGE_FAILED
    with pytest.raises(UsageError, match="other bytes"):
        objects.check_writable(Url("s3://bucket/run"))


def test_an_upload_goes_on_with_renewed_credentials(s3, small_parts, monkeypatch, tmp_path):
    def renew(token):
        keys = "[default]\naws_access_key_id=a\naws_secret_access_key=b\n"
        (tmp_path / "credentials").write_text(f"{keys}aws_session_token={token}\n")

    def blocks():
        renew("second")
        yield b"weights"

    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    renew("first")
    objects.write(OBJECT, blocks())
    assert [x["X-Amz-Security-Token"] for x in s3.requests] == ["first"] + ["second"] * 3


def test_the_check_at_a_start_does_not_wait_for_a_silent_server(s3, monkeypatch, caplog):
    monkeypatch.setattr(objects, "CHECK_WAIT_S", 0.01)
    s3.awake.clear()
    objects.check_writable(Url("s3://bucket/run"))
    assert [x.levelname for x in caplog.records if x.name == objects.__name__] == ["WARNING"]
    assert not s3.parts
    s3.awake.set()
    [check] = [x for x in threading.enumerate() if x.name == "check-storage"]
    check.join()

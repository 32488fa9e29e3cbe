"""URLs of object storage, and reading and writing through fsspec."""

import os
import socket
import subprocess
import sys
import threading
from pathlib import Path

import fsspec
import pytest

from decoupled_diloco.config.loading import load_settings
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.storage import objects
from decoupled_diloco.storage.folder_server import PIECE_BYTES, FolderServer
from decoupled_diloco.values.urls import Url, path_or_url
from synchronizer_server.settings import ServerSettings


@pytest.fixture
def served(tmp_path, monkeypatch):
    """A folder whose server admits the holder of one key."""
    (key := tmp_path / "tls.key").write_text("the learner's key")
    (tmp_path / "served").mkdir()
    monkeypatch.setenv("DILOCO_TLS_KEY", str(key))
    with FolderServer(("127.0.0.1", 0), tmp_path / "served", key) as server:
        monkeypatch.setitem(fsspec.config.conf, "diloco", {"port": server.server_port})
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield Url("diloco://127.0.0.1")
        server.shutdown()


@pytest.fixture(params=["memory", "file", "diloco"])
def folder(request, tmp_path):
    if request.param == "diloco":
        return request.getfixturevalue("served") / "bucket"
    return Url(f"{request.param}://{tmp_path}/bucket")


@pytest.mark.parametrize("text", ["runs/a", "/runs/a:b", "c:/runs", "./s3://x"])
def test_a_path_is_not_taken_for_a_url(text):
    assert path_or_url(text) == Path(text)


@pytest.mark.parametrize(
    ("location", "remedy"),
    [
        ("s3://", "write it like s3://BUCKET/FOLDER"),
        ("s3:///folder", "write it like s3://BUCKET/FOLDER"),
        ("s3://bucket/*", "without wildcards"),
        (Path("s3://bucket/run"), "as a string instead of a Path"),
        ("https://127.0.0.1/bucket", "AWS_ENDPOINT_URL"),
        ("s3://key:hun/ter2@bucket/run", "AWS_SECRET_ACCESS_KEY"),
        ("s3://bucket/run?signature=hunter2", "AWS_SECRET_ACCESS_KEY"),
    ],
)
def test_a_bad_url_is_refused_without_repeating_a_secret(location, remedy):
    with pytest.raises(UsageError, match=remedy) as caught:
        load_settings(ServerSettings, flags={"snapshots": location}, environ={})
    assert "ter2" not in str(caught.value)


def test_only_some_settings_accept_a_url():
    loaded = load_settings(ServerSettings, flags={}, environ={"DILOCO_SNAPSHOTS": "s3://b/run/"})
    assert loaded.value.snapshots == Url("s3://b/run")
    with pytest.raises(UsageError, match=r"^CONFIG_INVALID.*DILOCO_STORE.*'s3://b/run'.*local"):
        load_settings(ServerSettings, flags={}, environ={"DILOCO_STORE": "s3://b/run"})


def test_an_unknown_scheme_is_named():
    with pytest.raises(UsageError, match=r"^CONFIG_INVALID.*scheme 's4'.*fsspec"):
        objects.sizes(Url("s4://bucket"))


@pytest.mark.parametrize("package", ["s3fs", "fsspec"])
def test_a_missing_package_is_named(package):
    program = (
        f"import sys; sys.modules['{package}'] = None\n"
        "from decoupled_diloco.storage.objects import Url, require_backend\n"
        "require_backend(Url('s3://bucket'))"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
    assert done.stderr.endswith(b"needs a Python package that is missing: pip install s3fs\n")


def test_objects_are_written_listed_read_and_removed(folder, tmp_path):
    assert (objects.sizes(folder), objects.folders(folder)) == ({}, [])
    objects.check_writable(folder)
    objects.write(folder / "a", [b"one ", memoryview(b"two")])
    objects.write(folder / "inner/b", [b"three"])
    assert (objects.sizes(folder), objects.folders(folder)) == ({"a": 7}, ["inner"])
    assert objects.read(folder / "a", 4, 6) == b"tw"
    objects.download(folder / "inner/b", tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == b"three"
    objects.remove([folder / "missing", folder / "a"])
    assert not objects.exists(folder / "a")
    with pytest.raises(DilocoError, match="no such object") as caught:
        objects.read(folder / "a")
    assert caught.value.reason is Reason.STORAGE_FAILED


def test_an_interrupted_upload_leaves_the_earlier_object(folder):
    def interrupted():
        yield b"half"
        raise KeyboardInterrupt

    objects.write(folder / "a", [b"whole"])
    with pytest.raises(KeyboardInterrupt):
        objects.write(folder / "a", interrupted())
    assert objects.sizes(folder) == {"a": 5}


@pytest.mark.parametrize("num_bytes", [0, 2 * PIECE_BYTES + 5])
def test_a_served_folder_holds_the_file_of_a_rank(served, tmp_path, num_bytes):
    name, content = "a%2Fb.safetensors@1f.rank-1", os.urandom(num_bytes)
    objects.write(served / name, [content])
    assert objects.sizes(served) == {name: num_bytes}
    assert (tmp_path / "served" / name).read_bytes() == content
    assert b"".join(objects.read_blocks(served / name)) == objects.read(served / name) == content


def test_a_served_folder_needs_the_key_and_shows_nothing_outside_it(served, tmp_path, monkeypatch):
    assert objects.sizes(served / "..") == {}
    (tmp_path / "other.key").write_text("another learner's key")
    for key in ("", str(tmp_path / "other.key")):
        monkeypatch.setenv("DILOCO_TLS_KEY", key)
        with pytest.raises(UsageError) as caught:
            objects.sizes(served)
        assert caught.value.reason is Reason.PERMISSION_DENIED


def test_a_folder_whose_server_is_away_is_unavailable(monkeypatch):
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        monkeypatch.setitem(fsspec.config.conf, "diloco", {"port": bound.getsockname()[1]})
        with pytest.raises(DilocoError) as caught:
            objects.sizes(Url("diloco://127.0.0.1"))
    assert caught.value.reason is Reason.UNAVAILABLE

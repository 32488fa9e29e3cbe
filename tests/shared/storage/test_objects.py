"""URLs of object storage, and reading and writing through fsspec."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from decoupled_diloco.config.loading import load_settings
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.storage import objects
from decoupled_diloco.values.urls import Url, path_or_url
from synchronizer_server.settings import ServerSettings


@pytest.fixture(params=["memory", "file"])
def folder(request, tmp_path):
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

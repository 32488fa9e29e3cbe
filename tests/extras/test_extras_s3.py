"""Snapshots, restore, export and training data against a real S3 server on loopback."""

import contextlib
import gc
import os
import shutil
import socket
import subprocess
import sys
import time

import numpy as np
import pytest
import s3fs
import safetensors.torch
from torch.utils.data import DataLoader

from benchmarks.harness.process import check_running, wait_while_running
from benchmarks.harness.s3 import KEY, SECRET, s3_server
from decoupled_diloco.errors import EXIT_TERMINATED
from decoupled_diloco.storage import objects
from examples.parquet_rows import ParquetRows
from tests.support.learner.corpus_fleet import losses_of, prepare, start_fleet
from tests.support.learner.parquet_files import write_files
from tests.support.learner.published_kit import StoredRun, bits, tied_model
from tests.support.object_storage import BUCKET, survives_the_loss_of_its_store

pytestmark = [
    pytest.mark.skipif(
        shutil.which("weed") is None,
        reason="needs weed of SeaweedFS; `make test-services` installs it",
    ),
    pytest.mark.usefixtures("filesystem"),
]


def program(module, *arguments, **variables):
    environ = {k: v for k, v in (os.environ | variables).items() if v is not None}
    command = [sys.executable, "-c", f"from {module}.cli import main; main()", *arguments]
    return subprocess.run(
        command, env=environ, capture_output=True, text=True, check=False, timeout=120
    )


@pytest.mark.asyncio
@pytest.mark.parametrize("num_shards", [1, 2])
async def test_a_fleet_survives_the_loss_of_its_store(tmp_path, num_shards):
    await survives_the_loss_of_its_store(tmp_path, BUCKET / f"run-{num_shards}", num_shards)


def test_an_export_arrives(tmp_path, filesystem):
    run = StoredRun(tmp_path, tied_model()).advance(3)
    run.store.close()
    done = program("diloco_fleet", "export", str(tmp_path), "--out", "s3://bucket/model")
    assert "at global step 3 to s3://bucket/model/model.safetensors" in done.stdout, done.stderr
    tensors = safetensors.torch.load(filesystem.cat_file("bucket/model/model.safetensors"))
    assert bits(tensors) == bits(run.model.state_dict())


def test_the_workers_of_a_loader_read_parquet_rows(tmp_path, filesystem):
    filesystem.put(write_files(tmp_path, [25, 40]), "bucket/rows/")
    rows = ParquetRows("s3://bucket/rows/*.parquet", cache=tmp_path / "cache", cache_bytes=50_000)
    loader = DataLoader(rows, 5, num_workers=2, multiprocessing_context="fork", timeout=60)
    assert [x for batch in loader for x in batch["id"].tolist()] == list(range(65))


def test_an_upload_of_several_parts_is_whole_or_leaves_nothing(tmp_path, filesystem):
    def interrupted():
        yield bytes(len(content))
        raise KeyboardInterrupt

    content, url = os.urandom(1 << 20) * 60, BUCKET / "large/object"
    objects.write(url, [content])
    with pytest.raises(KeyboardInterrupt):
        objects.write(url, interrupted())
    gc.collect()
    objects.download(url, tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == content
    assert not filesystem.list_multipart_uploads("bucket")


@pytest.mark.parametrize(
    ("url", "variables", "code", "remedy"),
    [
        ("s3://absent/run", {}, 64, "create the bucket"),
        ("s3://no bucket/run", {}, 64, "correct the URL"),
        (BUCKET, {"AWS_ACCESS_KEY_ID": None}, 64, "set AWS_ACCESS_KEY_ID"),
        (BUCKET, {"AWS_SECRET_ACCESS_KEY": "wrong"}, 65, "check the credentials"),
        (BUCKET, {"AWS_ENDPOINT_URL": "127.0.0.1:1"}, 64, "like https://host:port"),
    ],
)
def test_a_misconfigured_synchronizer_gives_one_error(tmp_path, url, variables, code, remedy):
    arguments = ["serve", f"--store={tmp_path}", "--address=127.0.0.1:0", f"--snapshots={url}"]
    done = program("synchronizer_server", *arguments, **variables)
    assert len(done.stderr.splitlines()) == 1, done.stderr
    assert remedy in done.stderr
    assert done.returncode == code


def test_an_unreachable_server_gives_one_error(tmp_path):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        endpoint = f"http://127.0.0.1:{closed.getsockname()[1]}"
        arguments = ["restore", f"--store={tmp_path}", "--run-id=run", f"--snapshots={BUCKET}"]
        done = program("synchronizer_server", *arguments, AWS_ENDPOINT_URL=endpoint)
    (line,) = done.stderr.splitlines()
    assert line.startswith("error: UNAVAILABLE: listing s3://bucket failed")
    assert "check AWS_ENDPOINT_URL" in line
    assert done.returncode == 75


@pytest.mark.release
def test_two_learners_train_from_shards_through_an_outage(tmp_path, monkeypatch):
    """The corpus has 32 MB and each cache 8 MB. The server is killed, and returns after 30 s."""
    (storage := tmp_path / "s3").mkdir()
    with contextlib.ExitStack() as stack:
        with s3_server(storage) as endpoint:
            monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
            client = s3fs.S3FileSystem(endpoint_url=endpoint, key=KEY, secret=SECRET)
            client.mkdir("corpus")
            for number in range(8):
                ids = (np.arange(2_000_000) + number) % 61
                client.pipe_file(f"corpus/train-{number}.bin", ids.astype("<u2").tobytes())
            prepare(tmp_path / "run", "s3://corpus", num_learners=2)
            assert not (tmp_path / "run/data/shards").exists()
            learners = start_fleet(stack, tmp_path / "run", 2, "--data-cache-mb=8")
            wait_while_running(learners, lambda: all(len(losses_of(x)) >= 5 for x in learners))
        time.sleep(30)  # The length of the outage is what is tested.
        check_running(learners)
        before = {x: len(losses_of(x)) for x in learners}
        with s3_server(storage):
            wait_while_running(
                learners, lambda: all(len(losses_of(x)) >= before[x] + 50 for x in learners)
            )
        for learner in learners:
            assert "retrying" in learner.output()
            assert len({x["incarnation"] for x in learner.answers() if "incarnation" in x}) == 1
            assert losses_of(learner)[-1] < losses_of(learner)[0] / 2
            assert learner.stop() == EXIT_TERMINATED, "a stop does not wait for the server"

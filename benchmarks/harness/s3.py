"""A real S3 server on loopback, and an environment in which clients know no other."""

import contextlib
import json
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final
from unittest import mock

from benchmarks.harness.pages import fetch
from diloco_fleet.local.plan import free_ports

KEY: Final = "test-key"
SECRET: Final = "test-secret"


@contextlib.contextmanager
def s3_server(folder: Path, host: str = "127.0.0.1") -> Iterator[str]:
    """Runs SeaweedFS, which accepts only KEY and SECRET, and yields its endpoint.

    Started again in the same folder, it has the same endpoint and objects.
    """
    credentials = [{"accessKey": KEY, "secretKey": SECRET}]
    identity = {"name": "test", "credentials": credentials, "actions": ["Admin", "Read", "Write"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    names = [f"{x}.port{y}" for x in ("master", "volume", "filer", "s3") for y in ("", ".grpc")]
    if not (kept := folder / "ports.json").exists():
        kept.write_text(json.dumps(free_ports(*[0] * len(names))))
    ports = dict(zip(names, json.loads(kept.read_text()), strict=True))
    command = [
        "weed", "server", f"-dir={folder}", f"-ip={host}", f"-ip.bind={host}",
        "-master.telemetry=false", "-master.peers=none", "-master.volumeSizeLimitMB=256",
        "-volume.max=32", "-volume.minFreeSpace=0", "-s3", f"-s3.config={folder}/s3.json",
        "-s3.port.iceberg=0", *(f"-{name}={port}" for name, port in ports.items()),
    ]  # fmt: skip
    endpoint = f"http://{host}:{ports['s3.port']}"
    log = folder / "log"
    with log.open("w") as file:
        process = subprocess.Popen(command, stdout=file, stderr=file, cwd=folder)
    try:
        deadline = time.monotonic() + 90
        while fetch(f"{endpoint}/healthz") is None:
            assert process.poll() is None, log.read_text()
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.1)
        yield endpoint
    finally:
        process.kill()
        process.wait()
        for port in ports.values():
            for socket in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                socket.unlink()


@contextlib.contextmanager
def using_only(endpoint: str) -> Iterator[None]:
    """Points clients at a server, and hides every other source of AWS settings and credentials."""
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("AWS_", "FSSPEC_"))}
    own = {
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "BOTO_CONFIG": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "no_proxy": "127.0.0.1",
    }
    with mock.patch.dict(os.environ, kept | own, clear=True):
        yield

"""Tests of integrations, with the real libraries: `make test-integrations`."""

import contextlib
import multiprocessing
import os

import pytest

from benchmarks.harness.s3 import KEY, SECRET, s3_server, using_only
from diloco_fleet.admin.operator_client import OperatorClient
from examples.common import synchronizer
from learner_client import wait_for_settings
from tests.extras.running import Run

# Read when the libraries are imported; nothing here may call out.
os.environ |= {"HF_HUB_OFFLINE": "1", "WANDB_ERROR_REPORTING": "false"}
os.environ.pop("WANDB_MODE", None)

# A loader's worker imports the file of its test, and each would spend seconds on these libraries.
multiprocessing.set_forkserver_preload(
    ["torch", "datasets", "tests.extras.trainers", "synchronizer_server.server"]
)


def pytest_collection_modifyitems():
    """transformers would import torchao during some test, whose log would get its warnings.

    The process that only hands out tests collects none, and so is spared these seconds. The tests
    of object storage also run without either library.
    """
    with contextlib.suppress(ModuleNotFoundError):
        import torchao.prototype.mx_formats  # noqa: F401


@pytest.fixture
def serve(tmp_path, fork_client):
    """Starts a real synchronizer; its run has no end unless the settings give one."""
    if fork_client:
        fork_client.start_server()
    with contextlib.ExitStack() as stack:

        def start(**settings) -> Run:
            patient = {"total_global_steps": 0, "heartbeat_timeout_s": 120, "push_floor_s": 20}
            address = stack.enter_context(synchronizer(tmp_path / "store", **patient | settings))
            wait_for_settings(address)
            return Run(address, stack.enter_context(OperatorClient(address)))

        yield start


@pytest.fixture(scope="module")
def filesystem(tmp_path_factory):
    """Starts a real S3 server with an empty ``s3://bucket``, and yields a client for it."""
    import s3fs

    with s3_server(tmp_path_factory.mktemp("s3")) as endpoint, using_only(endpoint):
        client = s3fs.S3FileSystem(endpoint_url=endpoint, key=KEY, secret=SECRET)
        client.mkdir("bucket")
        yield client

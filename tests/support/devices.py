"""The pytest plugin whose fixtures run functions on the stand-in device or on real GPUs."""

import os
from contextlib import ExitStack

import pytest

from tests.support.programs import report_missing

TEST_DEVICE = os.environ.get("TEST_DEVICE", "standin")
"""`make test-gpu` sets it to "cuda", or on request to "cpu"."""


@pytest.fixture
def on_device(tmp_path):
    """A `DeviceFleet` on `TEST_DEVICE`. Any hazard fails the test."""
    import torch

    from benchmarks.harness.device_fleet import DeviceFleet
    from benchmarks.harness.standin.native import UnavailableError
    from benchmarks.harness.standin.observations import check_hazards
    from diloco_fleet.doctor.nodes import read_nodes

    class LocalDeviceFleet(DeviceFleet):
        def start(self, *arguments, ranks=0, **options):
            if TEST_DEVICE == "cuda" and ranks > torch.cuda.device_count():
                pytest.skip(f"it needs {ranks} GPUs in one machine")
            return super().start(*arguments, ranks=ranks, **options)

    if TEST_DEVICE not in ("cuda", "standin", "cpu"):
        pytest.exit(f"TEST_DEVICE is {TEST_DEVICE!r}; choose cuda, standin or cpu")
    if TEST_DEVICE == "cuda" and not torch.cuda.device_count():
        pytest.exit(
            f"torch {torch.__version__} sees no GPU; check nvidia-smi, and install a CUDA build "
            "with: make test-gpu TORCH=cuda"
        )
    if TEST_DEVICE == "cuda" and read_nodes(os.environ).is_spare:
        pytest.skip("another process acts for this node")
    with ExitStack() as stack:
        try:
            fleet = LocalDeviceFleet(stack, tmp_path, TEST_DEVICE)
        except UnavailableError as error:
            report_missing("g++", error.message)
        yield fleet
    check_hazards(fleet.hazard_log)


@pytest.fixture
def on_standin(on_device):
    """The same, for a test that reads the stand-in's counters or sets its clock."""
    if not on_device.is_simulated:
        pytest.skip("it needs the stand-in device; `make test-standin` runs it")
    return on_device

"""The report of `make test-gpu` tells every outcome, and nothing private."""

import os
import re
import socket
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from benchmarks.harness.released import ROOT
from tests.support import gpu_report

pytestmark = pytest.mark.release

PRIVATE = ("gpu-7.lab.example", "192.0.2.7", "2001:db8::7", "/home/ada", "hf_s3cr3t", "tests/ada")

CHECKS = """
import os, sys, pytest
PRIVATE = os.environ["DILOCO_TOKEN"]

@pytest.fixture
def untidy():
    yield
    raise OSError(PRIVATE)

@pytest.mark.parametrize("setup", ["one", "two", "four", "other"])
def test_it_trains(setup):
    if setup == "four":
        pytest.skip(f"it needs 4 GPUs in {PRIVATE}")
    if setup == "other":
        pytest.skip(PRIVATE)

def test_it_joins():
    print(f'File "/home/ada/learner_client/learner.py", line 7, {PRIVATE}.py:3', file=sys.stderr)
    raise RuntimeError(f"UNAVAILABLE: NCCL error at {PRIVATE}")

def test_it_leaves(untidy):
    pass

def test_it_is_simulated():
    pytest.skip("it needs the stand-in device")

def test_it_is_interrupted():
    pytest.exit(PRIVATE)
"""


def report_of(command, folder, **variables):
    """Returns the exit code and all output after the heading, which must hold nothing private."""
    variables = {"PYTHONPATH": str(ROOT), "DILOCO_TOKEN": " ".join(PRIVATE)} | variables
    done = subprocess.run(
        command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    report = done.stdout.partition(gpu_report.HEADING)[2]
    assert report, done.stdout + done.stderr
    for private in (*PRIVATE, "127.0.0.1", f"{Path.home()}/", ROOT, folder):
        assert str(private) not in report
    assert socket.gethostname() not in re.findall(r"[\w.-]*\w", report)
    assert not re.search(r"(?<!\w)/\w", report), "an absolute path"
    return done.returncode, report


def report_of_checks(source, folder):
    (folder / "test_checks.py").write_text(source)
    command = [sys.executable, "-m", "pytest", "-p", gpu_report.__name__, "--showlocals"]
    return report_of(command, folder, TEST_DEVICE="cuda")[1]


def test_failures_and_skips_are_told_in_known_words(tmp_path):
    report = report_of_checks(CHECKS, tmp_path)
    assert report[report.index("Checks:") :].splitlines() == [
        "Checks: 2 passed, 2 skipped, 2 failed, 1 not run.",
        "",
        "- it trains: one, two passed; four skipped (needs 4 GPUs); other skipped",
        "- it joins: FAILED (RuntimeError, NCCL error, UNAVAILABLE, learner_client/learner.py:7)",
        "- it leaves: FAILED (OSError)",
        "",
        "No step was measured.",
    ]


def test_a_file_that_cannot_be_imported_is_a_failure(tmp_path):
    report = report_of_checks(f"raise ImportError({PRIVATE})", tmp_path)
    assert "- checks.py: FAILED (ImportError)" in report


def test_gpus_are_named_by_their_model_alone(monkeypatch, tmp_path):
    card = SimpleNamespace(name="NVIDIA H100", total_memory=80 << 30, uuid="GPU-1234")
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho 580.65.06, Default\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("tests.support.devices.TEST_DEVICE", "cuda")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 8)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: card)
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: True)
    monkeypatch.setattr(torch.cuda.nccl, "version", lambda: (2, 27, 5, "built-by-ada"))
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    assert gpu_report._devices() == (
        "GPUs: 8 x NVIDIA H100 with 80 GiB; CUDA 13.0, NCCL 2.27.5, driver 580.65.06 in compute "
        "mode Default."
    )


@pytest.mark.usefixtures("on_standin")
def test_make_ends_with_the_measured_step_beside_the_plan():
    selection = "ARGS=-k 'timed_loop and single'"
    command = ["make", "test-gpu", "STAMP=", f"VENV={sys.prefix}", "TEST_DEVICE=standin", selection]
    code, report = report_of([*command, "--no-print-directory"], ROOT)
    assert code == 0, report
    assert "GPUs: simulated" in report
    assert f"torch {version('torch')}" in report
    assert "- a timed loop merges and saves: single passed" in report
    rows = re.findall(r"(?m)^\| (.+?) \| ([\d.]+) \| ([\d.]+) \|$", report)
    figures = {name: (float(measured), float(planned)) for name, measured, planned in rows}
    assert min(figures["Step with it, ms"]) >= 200
    for kind in ("GPU", "pinned"):
        measured, bound = figures[f"Added {kind} memory, MiB"]
        assert 1 <= measured <= bound

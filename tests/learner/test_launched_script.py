"""A launcher configures any script through variables, reads its journal and terminates it."""

import json
import os
import signal
import subprocess
import sys
import urllib.request

import pytest
import torch
from torch.optim import AdamW

from diloco_fleet.local.plan import free_ports
from learner_client import Learner, UsageError, serve_metrics, wait_for_settings
from tests.support.learner.learner_kit import alone, descend, make_model
from tests.support.learner.served_synchronizer import served


def set_variables(monkeypatch, **values):
    for name, value in values.items():
        monkeypatch.setenv(f"DILOCO_{name.upper()}", str(value))


def test_variables_replace_missing_arguments(monkeypatch):
    model, [port] = make_model(), free_ports(0)
    with served(run_id="mine") as running:
        set_variables(
            monkeypatch,
            address=running.address,
            learner_id="from-variable",
            run_id="mine",
            metrics_address=f"127.0.0.1:{port}",
            tls_ca="",
            defined_by_the_script="1",
        )
        assert wait_for_settings().run_id == "mine"
        with (
            Learner(model, AdamW(model.parameters()), tokens_per_step=1),
            urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as page,
        ):
            assert b"from-variable" in page.read()
    [join] = running.service.joins
    assert (join.learner_id, join.run_id) == ("from-variable", "mine")
    assert free_ports(port) == [port]


def test_arguments_win_over_variables(monkeypatch):
    set_variables(monkeypatch, address="127.0.0.1:1", learner_id="from-variable", recover="peer")
    with served() as running, Learner(make_model(), address=running.address, learner_id="given"):
        assert running.service.joins[0].learner_id == "given"


def test_a_script_may_serve_the_metrics_address_itself(monkeypatch):
    [port] = free_ports(0)
    address = f"127.0.0.1:{port}"
    set_variables(monkeypatch, metrics_address=address)
    first, second = alone(make_model()), alone(make_model())
    with serve_metrics(address, first.metrics) as outer, first:
        assert outer == port
    with second, serve_metrics(address, second.metrics) as inner:
        assert inner == port


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"learner_id": "a"}, "DILOCO_ADDRESS"),
        ({"address": "127.0.0.1:1"}, "DILOCO_LEARNER_ID"),
        ({"pace": "soon"}, "DILOCO_PACE"),
        ({"address": "127.0.0.1:1", "learner_id": "a", "tls_ca": "ca.pem"}, "tls_ca is given"),
    ],
)
def test_missing_or_wrong_variables_are_named(monkeypatch, variables, message):
    set_variables(monkeypatch, **variables)
    with pytest.raises(UsageError, match=message):
        Learner(make_model())


def test_the_journal_records_every_step_with_its_loss_and_versions(monkeypatch, tmp_path):
    path = tmp_path / "metrics" / "a.jsonl"
    set_variables(monkeypatch, journal=path, pace=0.02)
    model = make_model()
    optimizer = AdamW(model.parameters())
    with alone(model, optimizer, total=2) as learner:
        learner.record_loss(torch.tensor(1.5, requires_grad=True))
        descend(model, optimizer)
        descend(model, optimizer)
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    start, _, first, second, stop = (x for x in lines if x["kind"] not in ("online", "offline"))
    assert start["pid"] == os.getpid()
    assert (first["loss"], first["num_tokens"], len(first["applied"])) == (1.5, 16, 4)
    assert second["loss"] is None
    assert [row[:3] for row in second["applied"]] == [[2, 0, 2]]
    assert second["step_s"] >= 0.02
    assert (stop["kind"], stop["finished"], stop["draining"]) == ("stop", True, False)


SCRIPT = """
import multiprocessing, os, signal, sys, time
import torch
from learner_client import Learner

handled = []
if sys.argv[1] == "own handler":
    signal.signal(signal.SIGTERM, lambda *_: handled.append(True))
with Learner(torch.nn.GRU(2, 2)) as learner:
    if sys.argv[1] == "forks":
        multiprocessing.set_start_method("fork", force=True)
        started = multiprocessing.Event()
        child = multiprocessing.Process(target=lambda: (started.set(), time.sleep(100)))
        child.start()
        started.wait()
        child.terminate()
        child.join()
        assert child.exitcode == -signal.SIGTERM
    os.kill(os.getpid(), signal.SIGTERM)
    while not handled and sys.argv[1] != "ends at once":
        learner.step(num_tokens=1)
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("case", "exit_code", "reason"),
    [
        ("forks", -signal.SIGTERM, {"SIGTERM"}),
        ("ends at once", -signal.SIGTERM, {"SIGTERM", "done"}),
        ("own handler", 0, {"SIGTERM"}),
    ],
)
def test_sigterm_leaves_the_fleet_and_still_terminates(
    monkeypatch, tmp_path, case, exit_code, reason
):
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    with served() as running:
        set_variables(monkeypatch, address=running.address, learner_id="a")
        process = subprocess.run([sys.executable, script, case], check=False, timeout=200)
    assert process.returncode == exit_code
    [leave] = running.service.leaves
    assert leave.reason in reason


def test_leaving_restores_the_default_action_of_sigterm():
    with served() as running, Learner(make_model(), address=running.address, learner_id="a"):
        assert signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL

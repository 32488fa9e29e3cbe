"""``diloco-learner train`` runs a user's command, and the evaluator exports its model."""

import contextlib
import json
import os
import re
import shlex
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
from safetensors import safe_open

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.health import cli as health
from diloco_fleet.local.plan import free_ports
from learner_client.launcher.attempt import AttemptProgress
from learner_client.launcher.output import failure_in
from learner_client.launcher.verdict import judge

README = (Path(__file__).parents[3] / "README.md").read_text(encoding="utf-8")
TRAINED = AttemptProgress(joined=True, num_steps=9)
REFUSED = AttemptProgress(joined=True, num_steps=9, error=DilocoError(Reason.FENCED, "x"))
OURS = "decoupled_diloco.errors."


@pytest.mark.parametrize(
    ("code", "error", "progress", "is_stopped", "expected"),
    [
        (0, "", AttemptProgress(finished=True), False, 0),
        (0, "", AttemptProgress(finished=True), True, 0),
        (0, "", AttemptProgress(drained=True), False, 80),
        (1, "", AttemptProgress(drained=True), False, 80),
        (1, "", REFUSED, False, 65),
        (3, "OSError: while cleaning up", REFUSED, False, 65),
        (0, "", REFUSED, False, 0),
        (75, "", REFUSED, False, 75),
        (1, "", REFUSED, True, 143),
        (0, "", TRAINED, True, 143),
        (1, "SignalException: got signal: 15", TRAINED, True, 143),
        (-9, "", TRAINED, False, 137),
        (1, f"{OURS}UsageError: CONFIG_INVALID: x", AttemptProgress(), False, 64),
        (1, f"{OURS}DilocoError: FENCED: x", TRAINED, False, 65),
        (1, f"{OURS}DilocoError: UNAVAILABLE: x", AttemptProgress(), False, 75),
        (1, "ModuleNotFoundError: No module named 'x'", AttemptProgress(), False, 64),
        (1, "/bin/python: can't open file '/a.py': [Errno 2]", AttemptProgress(), False, 64),
        (2, "train.py: error: unrecognized arguments", AttemptProgress(), False, 64),
        (1, "OSError: Read-only file system", AttemptProgress(finished=True), False, 64),
        (1, "OSError: Read-only file system", AttemptProgress(has_met=True), False, 64),
        (75, "", AttemptProgress(finished=True), False, 75),
        (-9, "", AttemptProgress(finished=True), False, 137),
        (1, "ImportError: x", TRAINED, False, 1),
        (1, "ConnectionError: the hub is down", AttemptProgress(), False, 1),
    ],
)
def test_only_failures_that_would_repeat_are_permanent(code, error, progress, is_stopped, expected):
    failure = failure_in(error, has_remote_ranks=False)
    assert judge(code, failure, progress, is_stopped=is_stopped).exit_code == expected


@pytest.fixture
def start(tmp_path):
    """Starts one of our programs with ``DILOCO_*`` variables; kills what is left at the end."""
    with contextlib.ExitStack() as stack:

        def start(program, *arguments, **variables):
            given = {f"DILOCO_{name.upper()}": str(value) for name, value in variables.items()}
            process = subprocess.Popen(
                [sys.executable, "-m", f"{program}.cli", *arguments],
                cwd=tmp_path, env=os.environ | given, start_new_session=True,
            )  # fmt: skip
            stack.enter_context(process)
            stack.callback(lambda: process.poll() is not None or os.killpg(process.pid, 9))
            return process

        yield start


def python(*words):
    return shlex.join([sys.executable, *words])


@pytest.mark.integration
@pytest.mark.parametrize(
    ("command", "message"),
    [
        (python("-c", "import no_such_package"), "a restart cannot help: ModuleNotFoundError"),
        ("train.py --fast", "the command 'train.py' cannot be started"),
        ("python 'train.py", "cannot be split into words"),
    ],
)
def test_a_command_that_cannot_work_exits_with_64(start, capfd, command, message):
    assert start("learner_client", "train", command=command, learner_id="a").wait(60) == 64
    assert message in capfd.readouterr().err


@pytest.mark.integration
@pytest.mark.parametrize(
    ("kind", "reason", "code", "has_traceback"),
    [
        ("DilocoError", "PERMISSION_DENIED", 65, False),
        ("UsageError", "CONFIG_INVALID", 64, True),
        ("DilocoError", "INTERNAL", 70, True),
    ],
)
def test_a_refusal_has_no_traceback_unlike_a_mistake_or_a_bug(
    start, capfd, tmp_path, *, kind, reason, code, has_traceback
):
    script = f"from decoupled_diloco.errors import *; raise {kind}(Reason.{reason}, 'why')"
    (tmp_path / "train.py").write_text(script)
    learner = start("learner_client", "train", command=python("train.py"), learner_id="a")
    assert learner.wait(60) == code
    printed = capfd.readouterr().err
    assert f"{reason}: why" in printed
    assert ("Traceback" in printed) == has_traceback


@pytest.mark.integration
def test_a_command_that_never_uses_its_integration_does_not_succeed(start, capfd):
    learner = start("learner_client", "train", command="true", learner_id="a", integration="trl")
    assert learner.wait(60) == 64
    assert "CONFIG_CONFLICT" in capfd.readouterr().err


@pytest.mark.integration
def test_the_command_gets_a_pooled_certificate_and_the_stop_signal(start, tmp_path):
    assert start("diloco_fleet", "certs", "fleet", "--learners=a=1").wait(60) == 0
    script = "trap 'exit 0' TERM; env > tmp; mv tmp variables; while sleep 0.05; do :; done"
    learner = start(
        "learner_client", "train", "--pace=2", "--learner-id-file=id",
        command=shlex.join(["sh", "-c", script]), tls_pool="certs/learner/a-*", of_the_script="1",
    )  # fmt: skip
    wait_for((tmp_path / "variables").exists, "the command has started")
    learner.terminate()
    assert learner.wait(60) == 143, "the run is not complete, so the learner must be replaced"
    assert dict(re.findall(r"(?m)^DILOCO_(\w+)=(.*)", (tmp_path / "variables").read_text())) == {
        "ADDRESS": "127.0.0.1:50051",
        "LEARNER_ID": "a-0",
        "JOURNAL": str(tmp_path / "metrics/a-0.jsonl"),
        "RECOVER": "peer",
        "CHECKPOINTS": str(tmp_path / "checkpoints"),
        "PACE": "2.0",
        "OF_THE_SCRIPT": "1",
        "TLS_CERT": "certs/learner/a-0/tls.crt",
        "TLS_KEY": "certs/learner/a-0/tls.key",
        "TLS_CA": "certs/learner/a-0/ca.crt",
    }


@pytest.mark.integration
def test_a_script_behind_a_shell_saves_before_the_container_ends(start, tmp_path):
    (tmp_path / "train.sh").write_text(
        "trap 'sleep 0.3; touch saved; exit' TERM\n"
        "touch started; for i in $(seq 1200); do sleep 0.05; done\n"
    )
    learner = start("learner_client", "train", command="sh -c 'sh train.sh; true'", learner_id="a")
    wait_for((tmp_path / "started").exists, "the script has started")
    learner.terminate()
    assert learner.wait(60) == 143
    assert (tmp_path / "saved").exists()


@pytest.mark.integration
@pytest.mark.parametrize(
    "prepared_for", ["command", pytest.param("shipped trainer", marks=pytest.mark.release)]
)
def test_the_readme_script_is_ready_serves_metrics_and_is_exported(start, tmp_path, prepared_for):
    (tmp_path / "train.py").write_text(re.findall(r"```python\n(.*?)```", README, re.DOTALL)[0])
    command, (port, metrics_port) = python("train.py"), free_ports(0, 0)
    own = {"command": command} if prepared_for == "command" else {}
    prepare = ("diloco_fleet", "prepare", "--run-dir=run")
    assert start(*prepare, num_learners=1, total_global_steps=8, **own).wait(60) == 0
    shared = {"address": f"127.0.0.1:{port}", "run_dir": "run"}
    files = ("--config=run/synchronizer.toml", "--trainer-json-file=run/trainer.json")
    start("synchronizer_server", "serve", *files, **shared)
    evaluator = start("learner_client", "evaluate", upload_to=f"file://{tmp_path}/up", **shared)
    learner = start(
        "learner_client", "train", "--learner-id-file=id", "--pace=0.05",
        command=command, metrics_address=f"127.0.0.1:{metrics_port}", **shared,
    )  # fmt: skip

    def is_serving():
        assert learner.poll() is None
        with (
            contextlib.suppress(OSError),
            urllib.request.urlopen(f"http://127.0.0.1:{metrics_port}/metrics") as page,
        ):
            return (tmp_path / "id").read_bytes().strip() in page.read()

    wait_for(is_serving, "the script serves metrics")
    probe = ["writing", str(tmp_path / "run"), f"--name-file={tmp_path / 'id'}", "--max-age=60"]
    probe.append("--stepped")

    def is_ready():
        with contextlib.suppress(DilocoError):
            return health.main(probe, standalone_mode=False) == 0

    wait_for(is_ready, "the script has stepped")
    assert (learner.wait(120), evaluator.wait(120)) == (0, 0)
    last = json.loads((tmp_path / "run/metrics/evaluator.jsonl").read_text().splitlines()[-1])
    assert (last["kind"], last["global_step"]) == ("export", 8)
    with safe_open(tmp_path / "run/model/model.safetensors", "np") as model:
        assert sorted(model.keys()) == ["0.weight", "3.bias", "3.weight"]
    uploaded = (tmp_path / "up/model.safetensors").read_bytes()
    assert uploaded == (tmp_path / "run/model/model.safetensors").read_bytes()


@pytest.mark.integration
@pytest.mark.parametrize("target", ["bucket/model", "nothing://bucket/model"])
def test_the_evaluator_refuses_a_bad_upload_target_at_its_start(start, target):
    address = f"127.0.0.1:{free_ports(0)[0]}"
    assert start("learner_client", "evaluate", address=address, upload_to=target).wait(60) == 64


@pytest.mark.integration
@pytest.mark.parametrize(("is_failure", "code"), [(True, 64), (False, 0)])
def test_an_early_end_is_a_failure_on_request(start, capfd, tmp_path, is_failure, code):
    joined = '{"kind": "joined", "global_step": 3, "total_global_steps": 100}'
    process = start(
        "learner_client",
        "train",
        command=shlex.join(["sh", "-c", f"echo '{joined}' >> $DILOCO_JOURNAL"]),
        learner_id="a",
        journal=tmp_path / "a.jsonl",
        fail_if_ended_early=is_failure,
    )
    assert process.wait(60) == code
    assert ("ENDED_EARLY" in capfd.readouterr().err) == is_failure


@pytest.mark.integration
def test_a_recorded_error_ends_the_container_although_nothing_was_printed(start, capfd):
    error = '{"kind": "error", "reason": "FENCED", "message": "replaced"}'
    command = shlex.join(["sh", "-c", f"echo '{error}' >> $DILOCO_JOURNAL; exit 1"])
    learner = start("learner_client", "train", command=command, learner_id="a", journal="a.jsonl")
    assert learner.wait(60) == 65
    assert "error: FENCED: replaced" in capfd.readouterr().err

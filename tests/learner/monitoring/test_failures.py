"""A failed learner's last output reaches the status, without secrets and as plain text."""

import asyncio
import io
import os
import shlex
import sys

import pytest
from rich.console import Console

from benchmarks.harness.polling import until
from decoupled_diloco.errors import EXIT_RETRY, EXIT_USAGE, Reason
from decoupled_diloco.security.credentials import PLAINTEXT
from decoupled_diloco.text import MAX_OUTPUT_CHARS
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from diloco_fleet.view.live import Scene, render
from learner_client.config.settings import LearnerSettings
from learner_client.monitoring import failures
from learner_client.monitoring.failures import report_failure, tell_hub, without_secrets
from tests.support.synchronizer.access_kit import as_, by_agent
from tests.support.synchronizer.calls import train_rounds
from tests.support.synchronizer.fake_learner import make_settings, refusal, serving

SECRET = "correct-horse-battery"


async def fail(fleet, name, cause="exit code 1", output=()):
    await asyncio.to_thread(report_failure, fleet.address, PLAINTEXT, name, cause, output)


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        (f"no access with {SECRET}", "no access with $FROM_A_SECRET"),
        ("login of ada:tiger failed", "login of ada:$DB_PASSWORD failed"),
        ("redis://:hunter2@hub:6379 is down", "redis://hub:6379 is down"),
        ("403 for https://b.example/a.bin?Signature=abc", "403 for https://b.example/a.bin"),
        ("unrecognized arguments: --api-key opensesame", "unrecognized arguments: --api-key ***"),
        ("{'Authorization': 'Bearer opensesame'}", "{'Authorization': 'Bearer ***'}"),
        ("refused: 3f9a1c77b2e84d05a6c1f0e9d8b7a654", "refused: ***"),
        ("refused: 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", "refused: ***"),
        ("-----BEGIN PRIVATE KEY-----\nab/cd\n-----END", "***-----END"),
        ("undecodable \udcff", "undecodable ?"),
    ],
)
def test_what_may_be_a_secret_is_hidden(line, shown):
    assert without_secrets(line, {"FROM_A_SECRET": SECRET, "DB_PASSWORD": "tiger"}) == shown


def test_an_ordinary_traceback_stays_whole(tmp_path):
    text = (
        f'File "{tmp_path}/python3.11/modeling_gpt2.py", line 9, in _scaled_dot_product_attention\n'
        "KeyError: 'input_ids' of model-00001-of-00002.safetensors, with --max-tokens 1000000"
    )
    environ = {"PWD": str(tmp_path), "RANK": "1", "LONG": "x" * 5000, "TOTAL_TOKENS": "1000000"}
    assert without_secrets(text, environ) == text


@pytest.mark.asyncio
async def test_the_status_names_a_failure_and_promises_no_end_until_the_learner_steps():
    async with serving(settings=make_settings(num_learners=1, total_global_steps=99)) as fleet:
        (a,) = await fleet.seeded("a")
        await train_rounds(fleet, a, 3)
        assert (await fleet.status()).seconds_left > 0
        a.hang_up()
        await until(lambda: not a.is_live())
        await fail(fleet, "a", "exit code 1: ValueError", ["Traceback", "[red]\x1b[2JValueError"])
        status = await fleet.status()
        assert (status.health.state, status.health.reason) == ("stalled", "learners_failed")
        assert status.health.message.startswith("a failed (exit code 1: ValueError); ")
        assert not status.HasField("seconds_left")
        Console(file=(shown := io.StringIO())).print(
            render(Scene(run_id="", address="", status=status))
        )
        assert "of a:\n  | Traceback\n  | [red]\\x1b[2JValueError\n" in shown.getvalue()
        await train_rounds(fleet, await fleet.learner("a"), 1)
        assert (await fleet.status()).health.state == "healthy"


@pytest.mark.asyncio
async def test_a_notice_is_bounded_and_only_about_its_sender():
    warning = pb.LearnerWarning(message="x" * 9000 + "\n" + "\x00" * 9000)
    request = pb.LeaveRequest(learner_id="a", warnings=[warning])
    async with serving(identify=by_agent) as fleet:
        error = await refusal(as_(fleet, "learner/b").stub.Leave(request))
        assert error.reason is Reason.IDENTITY_MISMATCH
        await as_(fleet, "learner/a").stub.Leave(request)
        (listed,) = fleet.engine.warnings.to_messages()
        assert [*map(len, listed.message.split("\n"))] == [1000, MAX_OUTPUT_CHARS]
        assert not fleet.engine.core.state.roster


@pytest.mark.parametrize(
    ("exit_code", "is_pod", "num_tries"),
    [(EXIT_USAGE, True, 3), (EXIT_USAGE, False, 1), (1, True, 1), (EXIT_RETRY, True, 0)],
)
def test_only_a_pod_that_will_not_run_again_waits_for_a_leader(
    monkeypatch, exit_code, is_pod, num_tries
):
    answers = [False, False, True, True]
    monkeypatch.setattr(failures, "_deliver", lambda *_: answers.pop(0))
    monkeypatch.setattr(failures, "_RETRY_S", 0.0)
    monkeypatch.setattr(os, "environ", {"KUBERNETES_SERVICE_HOST": "x"} if is_pod else {})
    tell_hub(LearnerSettings(address="127.0.0.1:1", learner_id="a"), exit_code, "cause")
    assert 4 - len(answers) == num_tries


async def status_after(command, folder):
    """Returns the hub's status after a launcher has given up this command."""
    async with serving() as fleet:
        launcher = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "learner_client.cli", "train", f"--command={command}"),
            *("--learner-id=east-0", f"--address={fleet.address}"),
            cwd=folder,
            env=os.environ | {"MINE": SECRET},
        )
        assert await launcher.wait() == EXIT_USAGE
        return await fleet.status()


@pytest.mark.asyncio
@pytest.mark.integration
async def test_the_launcher_reports_a_mistyped_argument_of_a_script_that_never_joined(tmp_path):
    script = "import argparse; argparse.ArgumentParser().parse_args()"
    command = shlex.join([sys.executable, "-c", script, "--stepz", SECRET])
    status = await status_after(command, tmp_path)
    assert status.health.state == "stalled"
    assert status.health.message.startswith(
        "east-0 failed (exit code 2: -c: error: unrecognized arguments: --stepz $MINE)"
    )
    assert "\nusage: -c [-h]\n" in status.warnings[0].message
    assert SECRET not in str(status)


@pytest.mark.asyncio
@pytest.mark.integration
async def test_the_launcher_reports_a_mistyped_program(tmp_path):
    status = await status_after("pyhton train.py", tmp_path)
    assert status.health.reason == "learners_failed"
    assert "the command 'pyhton' cannot be started" in status.health.message

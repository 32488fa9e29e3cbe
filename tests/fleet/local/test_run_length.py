"""A run's length in tokens, in the launcher, the status and the planner."""

import json

import pytest
import yaml
from click.testing import CliRunner

from decoupled_diloco.errors import UsageError
from decoupled_diloco.v1.admin_pb2 import GetStatusResponse
from diloco_fleet.commands import plan
from diloco_fleet.local.settings import resolve
from diloco_fleet.view.live import Scene
from diloco_fleet.view.screen import progress_line


def resolved(environ=None, file=None, stored=None, **flags):
    return resolve(flags, environ or {}, file, default_run_id="run", stored=stored)


def lengths(fleet):
    return fleet.run.value.total_tokens, fleet.run.value.total_global_steps


@pytest.mark.parametrize(
    "text", ["20B", "20 B", "2e10", "2e+10", "0.02T", "20_000M", "20000000000"]
)
def test_tokens_replace_the_default_length_from_any_source(tmp_path, text):
    (file := tmp_path / "run.toml").write_text(f'[run]\ntotal_tokens = "{text}"')
    for source in (
        {"total_tokens": text},
        {"environ": {"DILOCO_TOTAL_TOKENS": text}},
        {"file": file},
    ):
        assert lengths(resolved(**source)) == (20 * 10**9, 0)


@pytest.mark.parametrize("text", ["20GB", "1.5", "-1B", "B", "inf", "1e999999999B", "1.2.3B"])
def test_other_texts_are_refused(text):
    with pytest.raises(UsageError, match="total_tokens"):
        resolved(total_tokens=text)


def test_two_lengths_conflict():
    with pytest.raises(UsageError, match="give only one"):
        resolved(total_tokens="1M", total_global_steps=800)


def test_a_resumed_run_keeps_its_length_or_takes_one_in_either_unit(tmp_path):
    (stored := tmp_path / "config.toml").write_text(resolved(total_tokens="1M").to_toml())
    assert lengths(resolved(stored=stored)) == (10**6, 0)
    assert lengths(resolved(stored=stored, total_tokens="2M")) == (2 * 10**6, 0)
    in_steps = resolved(stored=stored, total_global_steps=900)
    assert (*lengths(in_steps), in_steps.trainer.value.total_global_steps) == (0, 900, 900)
    stored.write_text(in_steps.to_toml())
    assert lengths(resolved(stored=stored, total_tokens="2M")) == (2 * 10**6, 0)


def test_a_command_without_a_length_makes_one_pass(tmp_path):
    def epochs_and_steps(**sources):
        run = resolved(command=("python", "train.py"), **sources).run.value
        return run.epochs, run.total_global_steps

    assert epochs_and_steps() == epochs_and_steps(integration="trl") == (1, 0)
    assert epochs_and_steps(total_global_steps=0) == epochs_and_steps(total_tokens="1M") == (0, 0)
    (stored := tmp_path / "config.toml").write_text(resolved(command=("x",), epochs=3).to_toml())
    assert epochs_and_steps(stored=stored) == (3, 0)
    assert epochs_and_steps(stored=stored, total_global_steps=900) == (0, 900)
    stored.write_text("[run]\ntotal_global_steps = 800\ntotal_tokens = 0")
    assert epochs_and_steps(stored=stored) == (0, 800)
    assert epochs_and_steps(stored=stored, epochs=2) == (2, 0)
    with pytest.raises(UsageError, match="epochs needs a command"):
        resolved(epochs=1)


def test_the_shipped_schedule_has_the_planned_global_steps():
    batch = {"num_learners": 2, "batch_size": 5, "sequence_length": 100}
    trainer = resolved(total_tokens="20M", warmup_steps=2000, **batch).trainer.value
    assert (trainer.total_global_steps, trainer.warmup_steps) == (20_000, 2000)


def test_the_first_status_has_the_tokens_and_the_time_left():
    status = GetStatusResponse(
        role="leading", num_tokens=1_250_000_000, total_tokens=20 * 10**9, seconds_left=3 * 86400
    )
    status.state = "running"
    line = progress_line(Scene(run_id="run", address="", status=status))
    assert "tokens 1.25B / 20B | about 3.0 days to go" in line


def test_the_plan_has_the_days_and_passes_the_tokens_to_the_chart(tmp_path):
    flags = "--params 1B --chips 16 -M 2 -K 1 -H 24 --codec int4 --mtbi inf --duration 1h --json"
    flags += " --step 2s --batch-size 100 --sequence-length 1000 --total-tokens 86.4B"
    result = CliRunner().invoke(plan.command, [*flags.split(), "--values", str(tmp_path / "v")])
    assert json.loads(result.stdout)["days"] == pytest.approx(10, rel=1e-3)
    assert yaml.safe_load((tmp_path / "v").read_text())["run"]["total_tokens"] == 86_400_000_000

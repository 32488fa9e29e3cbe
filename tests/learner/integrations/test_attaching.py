"""The start-up file of the launcher's option, with stand-ins for the trainers' libraries."""

import os
import subprocess
import sys

import pytest

from decoupled_diloco.errors import Reason, UsageError
from learner_client.config.settings import INTEGRATIONS, LearnerSettings
from learner_client.integrations.unchanged import own_folder, splits_data
from learner_client.launcher.environment import command_variables
from learner_client.launcher.startup import sitecustomize

ARGUMENTS = """
class TrainingArguments:
    output_dir, push_to_hub, hub_model_id = "models/chat", True, None
    def __post_init__(self): pass
"""
SCRIPT = """
import sys, sitecustomize
print(sitecustomize.OWNER, "learner_client" in sys.modules)
from transformers.training_args import TrainingArguments
args = TrainingArguments()
args.__post_init__()
args.__post_init__()
print(args.output_dir, args.hub_model_id)
"""


@pytest.mark.parametrize(
    ("integration", "expected"), [("trl", "models/chat/a chat"), ("lightning", "models/chat None")]
)
def test_only_the_named_library_is_changed_and_the_users_startup_file_runs(
    integration, expected, tmp_path
):
    (tmp_path / "transformers").mkdir()
    (tmp_path / "transformers/__init__.py").touch()
    (tmp_path / "transformers/training_args.py").write_text(ARGUMENTS)
    (tmp_path / "sitecustomize.py").write_text("OWNER = 'user'")
    environ = os.environ | {"PYTHONPATH": str(tmp_path), "DILOCO_LEARNER_ID": "a"}
    environ |= command_variables(
        environ, journal=tmp_path / "journal", integration=integration, stop_timeout_s=1
    )
    output = subprocess.check_output([sys.executable, "-c", SCRIPT], env=environ, text=True)
    assert output.splitlines() == ["user False", expected]


def test_every_integration_has_hooks():
    assert sitecustomize._HOOKS.keys() == set(INTEGRATIONS)


@pytest.mark.parametrize(
    ("learner_id", "folder", "expected"),
    [
        ("a", "s3://bucket/out/", "s3://bucket/out/a"),
        ("a", "out/a/logs", "out/a/logs"),
        ("../b", "out", "out/..%2Fb"),
        ("", "out", "out"),
    ],
)
def test_a_learner_has_one_subfolder(learner_id, folder, expected, monkeypatch):
    monkeypatch.setenv("DILOCO_LEARNER_ID", learner_id)
    assert own_folder(folder) == expected


def test_data_is_split_unless_the_variable_forbids_it(monkeypatch):
    assert splits_data()
    monkeypatch.setenv("DILOCO_SPLIT_DATA", "false")
    assert not splits_data()
    monkeypatch.setenv("DILOCO_SPLIT_DATA", "perhaps")
    with pytest.raises(UsageError, match="DILOCO_SPLIT_DATA"):
        splits_data()


def test_the_option_needs_a_command():
    with pytest.raises(UsageError) as caught:
        LearnerSettings(integration="trl")
    assert caught.value.reason is Reason.CONFIG_CONFLICT

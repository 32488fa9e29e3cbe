"""Public names are imported lazily, and the command line's help does not need torch."""

import subprocess
import sys

import pytest

import learner_client


@pytest.mark.parametrize("name", learner_client.__all__)
def test_every_name_is_there(name: str) -> None:
    assert getattr(learner_client, name).__name__ == name
    assert name in dir(learner_client)


def test_another_name_is_refused_as_by_any_module() -> None:
    with pytest.raises(AttributeError, match="has no attribute 'Lerner'"):
        _ = learner_client.Lerner  # type: ignore[attr-defined]


def test_trainer_settings_import_without_torch() -> None:
    script = "import sys; sys.modules['torch'] = None; import learner_client.train.settings"
    subprocess.run([sys.executable, "-c", script], check=True, timeout=60)


@pytest.mark.parametrize("command", [[], ["train"], ["evaluate"]])
def test_help_does_not_import_torch(command: list[str]) -> None:
    script = "import sys; sys.modules['torch'] = None; from learner_client.cli import main; main()"
    arguments = [sys.executable, "-c", script, *command, "--help"]
    result = subprocess.run(arguments, check=True, timeout=60, capture_output=True, text=True)
    assert result.stdout.startswith("Usage:")

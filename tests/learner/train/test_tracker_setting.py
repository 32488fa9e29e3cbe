"""A tracker that cannot be had is refused with the remedy; those that can are in tests/extras."""

import sys

import pytest

from decoupled_diloco.errors import UsageError
from learner_client.integrations.trackers import check_trackers


def test_an_unknown_tracker_is_refused():
    with pytest.raises(UsageError, match="one of tensorboard, wandb"):
        check_trackers(["tensorbored"])


@pytest.mark.parametrize("folder", ["other", "wandb"])
def test_a_missing_library_is_detected_despite_a_folder_of_its_name(folder, tmp_path, monkeypatch):
    (tmp_path / folder).mkdir()
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    with pytest.raises(UsageError, match="pip install wandb"):
        check_trackers(["wandb"])

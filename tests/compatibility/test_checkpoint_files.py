"""Learner checkpoints of formats 2 and 3 open with the values that record_checkpoints.py wrote."""

import json
import tarfile

import pytest
import torch
from safetensors.torch import load_file

from learner_client import UsageError
from learner_client.checkpoint.training_state import training_state_from
from tests.compatibility.record_checkpoints import CHECKPOINTS
from tests.compatibility.versions import unpack
from tests.support.learner import island_cases as cases

FORMAT_3 = CHECKPOINTS.with_name("checkpoint-3") / "files.tar.xz"
LOAD = """
import pathlib
from learner_client import UsageError, load_training_state
for path in pathlib.Path().glob("*/local.safetensors*"):
    try:
        load_training_state(path)
    except UsageError as error:
        print(error)
"""


@pytest.fixture
def files(tmp_path):
    with tarfile.open(CHECKPOINTS / "files.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(tmp_path)
    return tmp_path


@pytest.mark.parametrize("writer", ["plain", "fsdp"])
def test_weights_moments_objects_and_data_position_are_restored(files, writer):
    restored = cases.restart("plain", str(files / writer), 0)
    assert restored == json.loads((files / "readings.json").read_text())[writer]
    assert restored["position"] == [3, 3]


@pytest.mark.parametrize("writer", ["fsdp", "ddp"])
def test_an_island_of_format_3_is_restored(tmp_path, writer):
    readings = unpack(FORMAT_3, tmp_path)
    assert cases.restart("plain", str(tmp_path / writer), 0) == readings[writer][0]


def test_a_later_format_is_refused_by_name(files):
    tensors = load_file(files / "plain/local.safetensors")
    with pytest.raises(UsageError, match=r"has checkpoint format 4; .* upgrade"):
        training_state_from(
            {"a.part": torch.ones(1), "checkpoint format 4": torch.ones(1)} | tensors
        )

"""Stored buffers open with or without the constants and the description for exports."""

import shutil
import zlib
from pathlib import Path

import pytest
from safetensors.torch import load_file

from decoupled_diloco.storage.buffer_sets import BufferSet
from decoupled_diloco.storage.store_format import EXPORT_NAMES_KEY
from learner_client.model.export_names import ExportNames
from learner_client.model.pretrained_files import _pack
from tests.support.learner.published_kit import StoredRun, run_export, tied_model

FILES = Path(__file__).with_name("buffers")


@pytest.mark.parametrize(
    ("release", "constants", "name", "config"),
    [
        ("0.8.0", None, "mean", b'{"rope_theta": 1}'),
        ("0.9.0", {zlib.crc32(b"table")}, "average", b'{"rope_theta": 2}'),
    ],
)
def test_an_export_prefers_the_buffers_description_to_the_runs(
    tmp_path, release, constants, name, config
):
    path = FILES / release / "buffers.bin"
    assert BufferSet.from_file(path.read_bytes(), path).constants == constants
    first = _pack({"config.json": b'{"rope_theta": 1}', "vocab.txt": b"word"}, 100)
    described = {EXPORT_NAMES_KEY: ExportNames(files=first).to_json()}
    StoredRun(tmp_path / "store", tied_model(), described=described).store.close()
    shutil.copy(path, tmp_path / "store/group-000")
    run_export(tmp_path / "store", out := tmp_path / "out")
    tensors = load_file(out / "model.safetensors")
    assert (tensors[name].tolist(), tensors["table"].tolist()) == ([1, 2], [0, 1, 2])
    assert (out / "config.json").read_bytes() == config
    assert (out / "vocab.txt").read_bytes() == b"word"

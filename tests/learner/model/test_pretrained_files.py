"""An export takes only known files of a bounded size from the run's description."""

import base64
import random
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import zstandard

from decoupled_diloco.rpc.channel import MAX_MESSAGE_BYTES
from decoupled_diloco.storage.store_format import EXPORT_NAMES_KEY
from learner_client import DilocoError, Learner, Reason, UsageError
from learner_client.model import pretrained_files
from learner_client.model.export_names import ExportNames
from tests.support.learner.published_kit import StoredRun, run_export, synchronizer, tied_model


def packed(data: bytes, **options) -> str:
    return base64.b85encode(zstandard.ZstdCompressor(**options).compress(data)).decode()


def export(folder, files) -> None:
    described = {EXPORT_NAMES_KEY: ExportNames(files=files).to_json()}
    StoredRun(folder / "store", tied_model(), described=described).store.close()
    run_export(folder / "store", folder / "out")


def test_only_known_names_become_files(tmp_path):
    names = ["vocab.txt", "../vocab.txt", str(tmp_path / "vocab.txt"), "model.py", "args.bin"]
    export(tmp_path, dict.fromkeys(names, packed(b"word")))
    assert {x.name for x in tmp_path.iterdir()} == {"store", "out"}
    assert {x.name for x in (tmp_path / "out").iterdir()} == {"model.safetensors", "vocab.txt"}
    assert (tmp_path / "out/vocab.txt").read_bytes() == b"word"


@pytest.mark.parametrize(
    "text",
    [packed(bytes(60)), packed(b"word", write_content_size=False), packed(b"word")[:-3], '"'],
    ids=["too large together", "without a size", "cut", "no base 85"],
)
def test_a_bad_file_is_refused_before_anything_is_written(tmp_path, monkeypatch, text):
    monkeypatch.setattr(pretrained_files, "MAX_FILE_BYTES", 100)
    with pytest.raises(DilocoError, match="--names parameters") as caught:
        export(tmp_path, {"merges.txt": packed(bytes(60)), "vocab.txt": text})
    assert caught.value.reason is Reason.MALFORMED
    assert not (tmp_path / "out").exists()


def test_a_tokenizer_that_cannot_save_itself_is_refused():
    with pytest.raises(UsageError, match="tokenizer is a str"):
        Learner(tied_model(), mode="local", tokenizer="gpt2")


def test_an_export_has_the_tokenizer_of_the_last_script_that_trained_with_one(tmp_path):
    def train(vocabulary, num_steps):
        def save(folder):
            Path(folder, "vocab.txt").write_bytes(vocabulary)

        tokenizer = vocabulary and SimpleNamespace(save_pretrained=save)
        model = tied_model()
        model.register_buffer("count", torch.zeros(1))
        with Learner(model, address=fleet.address, learner_id="a", tokenizer=tokenizer) as learner:
            last_step = learner.global_step + num_steps
            while learner.global_step < last_step:
                model.count += 1
                learner.step(num_tokens=1)
                time.sleep(0.001)
        run_export(fleet.address, tmp_path)
        return (tmp_path / "vocab.txt").read_bytes()

    large = random.Random(0).randbytes(MAX_MESSAGE_BYTES + 1)
    with synchronizer(num_learners=1) as fleet:
        assert train(b"first", 0) == train(b"untrained", 0) == b"first"
        assert train(b"second", 2) == train(None, 2) == b"second"
        assert train(large, 4) == large

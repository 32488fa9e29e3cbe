"""Images from their files to the report: corpus, shards, training, evaluator, export."""

import sys
from contextlib import closing, contextmanager
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from decoupled_diloco.errors import UsageError
from decoupled_diloco.telemetry.journal import Journal
from decoupled_diloco.values.urls import Url
from diloco_fleet.local.prepare import with_corpus, write_run
from diloco_fleet.local.settings import resolve
from diloco_fleet.report.writing import make_report
from diloco_fleet.run_files import RunFiles
from learner_client.config.settings import EvaluatorSettings
from learner_client.train import evaluator
from learner_client.train.corpus import open_corpus
from learner_client.train.data import images_of
from learner_client.train.export import load_model
from learner_client.train.generate import sample_text
from learner_client.train.optimizer import build_optimizer, inner_step
from learner_client.train.setup import setup_of
from learner_client.train.stopping import StopRequest

PIXELS = np.random.default_rng(0).integers(256, size=(300, 8, 12, 3), dtype=np.uint8)


def prepared(folder, **flags):
    files = RunFiles(folder)
    given = resolve({"preset": "vit-micro", **flags}, {}, None, default_run_id="run")
    write_run(files, resolved := with_corpus(files, given))
    run = replace(resolved.run.value, trainer_json=resolved.trainer.value.to_json())
    return setup_of(run, files.data)


def own(folder, **arrays):
    np.savez(folder / "own.npz", **{"images": PIXELS, "labels": np.arange(300), **arrays})
    return (str(folder / "own.npz"),)


@pytest.mark.release
def test_the_digits_are_learned_evaluated_reported_and_exported(tmp_path, monkeypatch):
    setup, files = prepared(tmp_path, batch_size=32, num_learners=1), RunFiles(tmp_path)
    model, batches = setup.build_model(), setup.batches(0, 0)
    optimizer = build_optimizer(model, setup.trainer)
    for _ in range(120):
        inner_step(model, optimizer, batches.next_batch(), 0.005, setup.trainer)
    recorded = {}

    @contextmanager
    def one_final_copy(target, **_):
        target.load_state_dict(model.state_dict())
        copy = SimpleNamespace(global_step=1, is_final=True, record=recorded.update)
        yield Mock(peek=lambda: None, __iter__=lambda _: iter([copy]))

    monkeypatch.setattr(evaluator, "Evaluator", one_final_copy)
    with closing(Journal(files.metrics_of("evaluator"))) as journal:
        settings = EvaluatorSettings(run_dir=tmp_path, upload_to=Url(f"file://{tmp_path}/up"))
        evaluator._evaluate_and_export(setup, settings, StopRequest(), journal, seed_known=False)
    pixels, labels = images_of(setup.corpus.held_out, list(range(359)), setup.config.images)
    right = load_model(files.model).model(pixels).argmax(-1) == labels
    assert make_report(files).evaluation_accuracy == recorded["accuracy"]
    assert recorded["accuracy"] == int(right.sum()) / 359 > 0.6
    assert load_model(tmp_path / "up").model(pixels).argmax(-1).eq(labels).equal(right)
    assert "evaluation accuracy" in files.report.read_text()
    with pytest.raises(UsageError, match="classifies images"):
        sample_text(files.model, "The", max_new_tokens=1)


def test_every_image_keeps_its_label_and_is_in_one_shard_or_held_out(tmp_path):
    setup = prepared(tmp_path, data=own(tmp_path), batch_size=60)
    parts = [setup.batches(shard, 0).next_batch() for shard in range(4)]
    parts.append(images_of(setup.corpus.held_out, list(range(60)), setup.config.images))
    pixels, labels = map(torch.cat, zip(*parts, strict=True))
    assert sorted(labels.tolist()) == list(range(300))
    assert np.array_equal(pixels.numpy(), PIXELS[labels.numpy()])
    assert prepared(tmp_path, data_mode="leases").run.data_length == 240
    with pytest.raises(UsageError, match="240 training images"):
        prepared(tmp_path, batch_size=61).batches(0, 0)
    with pytest.raises(UsageError, match="all others on text"):
        prepared(tmp_path, preset="tiny")


def test_a_patch_is_a_rectangle_and_the_first_sees_the_last(tmp_path):
    model, seen = prepared(tmp_path, data=own(tmp_path)).build_model(), []
    for module in (model.embed_patches, model.norm):
        module.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0]))
    pixels = torch.zeros(2, 8, 12, 3, dtype=torch.uint8)
    pixels[1, 6:, 9:] = 255
    model(pixels)
    assert seen[0][1].mean(-1).tolist() == [-1.0] * 15 + [1.0]
    assert not torch.allclose(seen[1][0, 0], seen[1][1, 0], atol=1e-4)


def test_the_hash_covers_the_size_of_the_images(tmp_path):
    info = prepared(tmp_path, data=own(tmp_path)).corpus.folder / "corpus.json"
    info.write_text(info.read_text().replace('"height": 8', '"height": 4'))
    with pytest.raises(UsageError, match="recorded hash"):
        open_corpus(info.parent)


@pytest.mark.parametrize(
    ("arrays", "why"),
    [
        ({"images": PIXELS / 255}, "images is float64"),
        ({"images": PIXELS[:, :7]}, "7 x 12 pixels cannot be cut"),
        ({"images": PIXELS[:4], "labels": np.arange(4)}, "too few"),
        ({"labels": np.arange(3)}, "for 300 images"),
        ({"labels": np.arange(300) - 1}, "from -1"),
        ({"labels": np.array([{}] * 300)}, "allow_pickle"),
    ],
)
def test_unfit_images_are_refused_with_the_reason(tmp_path, arrays, why):
    with pytest.raises(UsageError, match=why):
        prepared(tmp_path, data=own(tmp_path, **arrays))


def test_text_and_a_missing_extra_are_refused_with_the_remedy(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "sklearn.datasets", None)
    for data in ((), (__file__,), (str(tmp_path),)):
        with pytest.raises(UsageError, match=r"give \.npz files"):
            prepared(tmp_path, data=data)

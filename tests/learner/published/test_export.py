"""``diloco export`` and ``load_published`` give what learners hold, from every kind of source."""

import asyncio
import dataclasses
import errno
import json
import re
import shutil
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file, save, save_file
from torch import nn

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Share, ranges_of
from decoupled_diloco.storage import objects, records
from decoupled_diloco.storage.cuts import StoredCut
from decoupled_diloco.storage.range_files import Position, RangeFile, encode_checkpoint
from decoupled_diloco.storage.run_identity import uid_at
from decoupled_diloco.values.urls import Url
from learner_client import Learner, load_published
from learner_client.published import export, stored
from synchronizer_server.store.envelope import decode_record, encode_record
from tests.support.learner.published_kit import (
    StoredRun,
    bits,
    exported,
    run_export,
    synchronizer,
    tied_model,
)


def contents(directory) -> dict:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def fails(reason, match):
    return pytest.raises(DilocoError, match=f"{reason}.*{match}")


@pytest.fixture
def run(tmp_path):
    made = StoredRun(tmp_path / "run/store", tied_model(), snapshots=tmp_path / "run/snapshots")
    yield made.advance(5)
    made.store.close()


@pytest.mark.each_value
@pytest.mark.parametrize("strategy", ["layer", "tensor", "balanced", "sub-tensor"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64])
def test_export_equals_the_learners_model_bit_for_bit(tmp_path, strategy, dtype):
    run = StoredRun(tmp_path / "store", tied_model(dtype=dtype), strategy=strategy).advance(11)
    assert exported(tmp_path / "store", tmp_path / "out") == bits(run.model.state_dict())
    other = tied_model(1, dtype)
    assert load_published(other, tmp_path / "store") == 11
    assert bits(other.state_dict()) == bits(run.model.state_dict())
    run.store.close()


def test_float32_keeps_the_precision_of_the_published_copy(tmp_path):
    half = StoredRun(tmp_path / "half", tied_model(dtype=torch.bfloat16), strategy="layer")
    full = StoredRun(tmp_path / "full", tied_model(), strategy="layer")
    found = exported(tmp_path / "half", tmp_path / "out", "--dtype", "float32")
    assert found == bits(full.model.state_dict())
    half.store.close(), full.store.close()


def test_export_leaves_a_locked_source_and_foreign_files_alone(run, tmp_path):
    out = tmp_path / "out"
    out.mkdir()
    (out / "config.json").write_text("{}")
    before = contents(tmp_path / "run")
    assert "global step 5" in run_export(tmp_path / "run", out)
    assert contents(tmp_path / "run") == before
    assert sorted(path.name for path in out.iterdir()) == ["config.json", "model.safetensors"]
    with safe_open(out / "model.safetensors", "pt") as file:
        assert file.metadata() == {
            "format": "pt",
            "diloco_run_id": "run-1",
            "diloco_run_uid": uid_at(tmp_path / "run/store"),
            "diloco_global_step": "5",
        }


def test_shards_have_an_index_and_replace_earlier_exports(run, tmp_path):
    out = tmp_path / "out"
    run_export(tmp_path / "run", out)
    for size in ("100", "1KiB"):
        run_export(tmp_path / "run", out, "--max-shard-size", size)
        index = json.loads((out / export.INDEX_FILE).read_text())
        files = {name: load_file(out / name) for name in set(index["weight_map"].values())}
        assert {path.name for path in out.iterdir()} == {*files, export.INDEX_FILE}
        tensors = {name: files[file][name] for name, file in index["weight_map"].items()}
        assert bits(tensors) == bits(run.model.state_dict())
        assert index["metadata"]["total_size"] == sum(x.nbytes for x in tensors.values())
    assert all(sum(x.nbytes for x in shard.values()) <= 1024 for shard in files.values())
    run_export(tmp_path / "run", out)
    assert [path.name for path in out.iterdir()] == ["model.safetensors"]


@pytest.mark.parametrize("size", ["0", "-1", "big", "5XB"])
def test_invalid_shard_size_is_refused(tmp_path, size):
    with fails(Reason.CONFIG_INVALID, "500MB"):
        run_export(tmp_path, tmp_path / "out", "--max-shard-size", size)


def test_full_disk_keeps_the_earlier_export(run, tmp_path, monkeypatch):
    out = tmp_path / "out"
    run_export(tmp_path / "run", out, "--max-shard-size", "1KB")
    before = contents(out)
    run.advance(3)

    def no_room(_index):
        yield b"{"
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(export, "_json", no_room)
    with fails(Reason.DISK_FULL, "free some space"):
        run_export(tmp_path / "run", out, "--max-shard-size", "1KB")
    assert contents(out) == before


@pytest.mark.parametrize("newest", ["store", "store-1"])
def test_run_directory_is_read_from_its_newest_store(tmp_path, newest):
    runs = {name: StoredRun(tmp_path / name, tied_model()) for name in ("store", "store-1")}
    runs[newest].advance(2)
    assert exported(tmp_path, tmp_path / "out") == bits(runs[newest].model.state_dict())
    for run in runs.values():
        run.store.close()


def test_snapshot_exports_its_cut_also_without_a_description_of_its_own(run, tmp_path):
    snapshot = tmp_path / "run/snapshots" / str(run.snapshot())
    expected = bits(run.model.state_dict())
    run.advance(20)
    moved = shutil.copytree(snapshot, tmp_path / "far/away/copy")
    assert exported(moved, tmp_path / "out") == expected
    (snapshot / "run.json").unlink()  # as earlier releases wrote it
    assert exported(snapshot, tmp_path / "out") == expected
    (moved / "run.json").unlink()
    with fails(Reason.RUN_NOT_FOUND, "copy run.json"):
        run_export(moved, tmp_path / "out")
    (snapshot / "manifest.json").unlink()
    with fails(Reason.SNAPSHOT_NOT_FOUND, "not a complete snapshot"):
        run_export(snapshot, tmp_path / "out")


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_folder_of_snapshots_exports_its_newest_complete_one(run, tmp_path, scheme):
    folder, expected = tmp_path / "run/snapshots", {}
    for _ in range(2):
        run.advance(4)
        expected[str(run.snapshot())] = bits(run.model.state_dict())
    run.advance(4)
    for name in reversed(expected):
        assert exported(f"{scheme}{folder}", tmp_path / "out") == expected[name]
        (folder / name / "manifest.json").unlink()
    with fails(Reason.SNAPSHOT_NOT_FOUND, str(folder)):
        run_export(f"{scheme}{folder}", tmp_path / "out")


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_snapshot_of_range_files_exports_and_names_a_missing_one(run, tmp_path, scheme):
    snapshot = tmp_path / "run/snapshots" / str(run.snapshot())
    with stored.open_stored(snapshot) as model:
        layout = model.layout
    (record,) = snapshot.glob("round-*")
    cut = decode_record(record.read_bytes())
    for fragment, version in enumerate(cut.record.versions):
        state = StoredCut(snapshot, cut).read(fragment)
        (part,) = ranges_of(layout, fragment, 2)  # Each fragment is smaller than a slab.
        file = RangeFile(Share(part.shard, 2), fragment, Position.of(version), is_entry=False)
        (snapshot / file.name).write_bytes(b"".join(encode_checkpoint(file, state)))
    record.write_bytes(encode_record(dataclasses.replace(cut, num_shards=2)))
    assert exported(f"{scheme}{snapshot}", tmp_path / "out") == bits(run.model.state_dict())
    (snapshot / file.name).unlink()
    with fails(Reason.STORE_LOST, file.name):
        run_export(f"{scheme}{snapshot}", tmp_path / "out")


@pytest.mark.parametrize("scheme", ["", "file://"])
@pytest.mark.parametrize(
    ("name", "metadata"),
    [
        ("model.safetensors", {"diloco_run_id": "run-1", "diloco_run_uid": "a namesake"}),
        ("model-00001-of-00002.safetensors", {"diloco_run_id": "other"}),
        ("adapter_model.safetensors", {"format": "pt"}),
        ("pytorch_model.bin", None),
        ("adapter_config.json", None),
    ],
)
def test_a_folder_with_another_model_is_refused_and_unchanged(
    run, tmp_path, scheme, name, metadata
):
    (out := tmp_path / "out").mkdir()
    (out / name).write_bytes(save({"w": torch.ones(2)}, metadata) if metadata else b"0" * 20)
    before = contents(out)
    with fails(Reason.CONFIG_CONFLICT, f"{name}.*another directory"):
        run_export(tmp_path / "run", f"{scheme}{out}")
    assert contents(out) == before


def test_an_export_of_the_last_release_is_replaced(run, tmp_path):
    (out := tmp_path / "out").mkdir()
    save_file({"w": torch.ones(2)}, out / "model.safetensors", {"diloco_run_id": "run-1"})
    assert exported(tmp_path / "run", out) == bits(run.model.state_dict())


def test_rounds_removed_after_opening_do_not_matter(run, tmp_path):
    expected = bits(run.model.state_dict())
    with stored.open_stored(tmp_path / "run") as model:
        run.advance(200)
        export.write_export(model, tmp_path / "out")
    assert bits(load_file(tmp_path / "out/model.safetensors")) == expected


@pytest.mark.parametrize("suffix", ["0005.json", ".checkpoint", "0005.entry"])
def test_rounds_removed_before_opening_give_the_newer_cut(run, tmp_path, monkeypatch, suffix):
    plain_open = records.open_file

    def late_open(path):
        if path.name.endswith(suffix) and run.record.global_step == 5:
            run.advance(200)  # replaces every checkpoint
        return plain_open(path)

    monkeypatch.setattr(records, "open_file", late_open)
    model = tied_model(1)
    assert load_published(model, tmp_path / "run") == 205
    assert bits(model.state_dict()) == bits(run.model.state_dict())


@pytest.mark.parametrize("pattern", ["*0005.entry", "round-*0005.json"])
@pytest.mark.parametrize("durability", ["disk", "async"])
def test_damaged_round_is_passed_over_only_where_it_was_not_forced(tmp_path, durability, pattern):
    run = StoredRun(tmp_path, tied_model(), durability=durability).advance(4)
    expected = bits(run.model.state_dict())
    run.advance(1).store.close()
    (path,) = tmp_path.rglob(pattern)
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])
    model = tied_model(1)
    if durability == "async":
        assert load_published(model, tmp_path) == 4
    else:
        expected = bits(model.state_dict())
        with fails(Reason.STORE_CORRUPT, path.name):
            load_published(model, tmp_path)
    assert bits(model.state_dict()) == expected


@pytest.mark.parametrize("name", ["missing", "file", "."])
def test_path_without_a_run_is_refused_before_anything_is_written(tmp_path, name):
    (tmp_path / "file").touch()
    with fails(Reason.RUN_NOT_FOUND, "not a run directory"):
        run_export(tmp_path / name, tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_frozen_parameters_outside_the_run_are_reported_kept_and_never_overwritten(tmp_path):
    model = tied_model()
    model[1].requires_grad_(False)
    frozen = [{"name": f"1.{x}", "digest": "", "shared": False} for x in ("weight", "bias")]
    StoredRun(tmp_path / "store", model, described={"frozen": frozen}).store.close()
    output = run_export(tmp_path / "store", tmp_path / "out")
    assert re.search(r"not included.*frozen.*1\.weight, 1\.bias", output)
    base = tied_model()
    load_published(base, tmp_path / "store")
    assert bits(base.state_dict()) == bits(model.state_dict())
    save_file({"1.weight": base[1].weight.detach()}, tmp_path / "out/model.safetensors")
    with fails(Reason.CONFIG_CONFLICT, "another directory"):
        run_export(tmp_path / "store", tmp_path / "out")


def test_compiled_and_untied_models_are_loaded(run, tmp_path):
    model = tied_model(1)
    model[3].weight = nn.Parameter(torch.zeros(16, 8))
    load_published(torch.compile(model, backend="eager"), str(tmp_path / "run"))
    assert bits(model.state_dict()) == bits(run.model.state_dict())


@pytest.mark.parametrize(
    ("change", "match"),
    [
        (lambda model: model.__setitem__(2, nn.Identity()), "no parameter '2.bias'"),
        (lambda model: model.__setitem__(2, nn.Linear(12, 9)), r"shape \(9,\), the run's \(8,\)"),
        (lambda model: model.append(nn.Linear(2, 2)), "trainable parameters 4.weight, 4.bias"),
        (lambda model: model[2].to("meta"), "meta device"),
    ],
)
def test_model_that_does_not_fit_is_refused_and_unchanged(run, tmp_path, change, match):
    model = tied_model(1)
    change(model)
    before = bits(model[:2].state_dict())
    with fails(Reason.LAYOUT_MISMATCH, match):
        load_published(model, tmp_path / "run")
    assert bits(model[:2].state_dict()) == before


def test_live_address_matches_the_adopted_model_also_within_an_event_loop(tmp_path, monkeypatch):
    monkeypatch.setattr("learner_client.model.vector_file.MIN_FILED_BYTES", 0)
    model, other = tied_model(dtype=torch.bfloat16), tied_model(1, torch.bfloat16)

    async def load(address):
        return load_published(other, address)

    with synchronizer(total_global_steps=6) as fleet:
        with fails(Reason.STARTING, "no model yet"):
            load_published(other, fleet.address, timeout_s=0.0)
        with Learner(model, address=fleet.address, learner_id="a") as learner:
            while not learner.finished:
                model.scale.data += 0.125
                learner.step(num_tokens=1)
                time.sleep(0.002)
            learner.adopt_published()
        assert exported(fleet.address, tmp_path) == bits(model.state_dict())
        assert asyncio.run(load(fleet.address)) == 6
    assert bits(other.state_dict()) == bits(model.state_dict())


@pytest.mark.parametrize("mode", ["auto", "fixed"])
def test_live_address_comes_from_the_environment_and_knows_frozen_parameters(monkeypatch, mode):
    model, other = tied_model(), tied_model(1)
    model[1].bias.requires_grad_(False)
    own_bias = other[1].bias.detach().clone()
    with synchronizer() as fleet:
        monkeypatch.setenv("DILOCO_ADDRESS", fleet.address)
        with Learner(model, learner_id="a", frozen_weights=mode):
            assert load_published(other) == 0
    expected = model.state_dict() | ({"1.bias": own_bias} if mode == "fixed" else {})
    assert bits(other.state_dict()) == bits(expected)


def test_address_that_does_not_answer_fails_after_the_timeout(tmp_path):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with fails(Reason.UNAVAILABLE, ""):
            run_export(f"127.0.0.1:{closed.getsockname()[1]}", tmp_path, "--timeout", "0.1")


def test_store_is_read_whole_while_rounds_and_checkpoints_replace_its_files(tmp_path):
    options = {"keep_rounds": 1, "checkpoint_every": 2, "num_retained": 0}
    run = StoredRun(tmp_path, tied_model(), num_fragments=3, **options)
    expected, found, model = {0: bits(run.model.state_dict())}, {}, tied_model(1)

    def write():
        for step in range(1, 61):
            expected[step] = bits(run.advance(1).model.state_dict())

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        while not writing.done():
            step = load_published(model, tmp_path)
            found[step] = bits(model.state_dict())
        writing.result()
    run.store.close()
    assert found
    assert found.items() <= expected.items()


def test_an_export_to_a_url_equals_one_on_disk_and_replaces_earlier_weights(run, tmp_path):
    url = Url(f"memory://{tmp_path}")
    for options in (["--max-shard-size=600"], []):
        for out in (url, tmp_path / "out"):
            run_export(tmp_path / "run", out, *options)
        on_disk = {path.name: data for path, data in contents(tmp_path / "out").items()}
        assert {name: objects.read(url / name) for name in objects.sizes(url)} == on_disk
    assert list(on_disk) == ["model.safetensors"]


def test_a_failed_export_to_a_url_leaves_the_earlier_one(run, tmp_path, monkeypatch):
    url, staged = Url(f"memory://{tmp_path}"), objects.staged
    run_export(tmp_path / "run", url, "--max-shard-size=600")
    before = {name: objects.read(url / name) for name in objects.sizes(url)}

    def fail_at_the_index(target, blocks):
        if target.name == export.INDEX_FILE:
            raise DilocoError(Reason.UNAVAILABLE, "down")
        return staged(target, blocks)

    run.advance(2)
    monkeypatch.setattr(objects, "staged", fail_at_the_index)
    with fails("UNAVAILABLE", "down"):
        run_export(tmp_path / "run", url, "--max-shard-size=600")
    assert {name: objects.read(url / name) for name in objects.sizes(url)} == before

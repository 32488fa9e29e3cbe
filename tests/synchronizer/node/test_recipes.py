"""A flag changes only its own setting, and a stored run keeps what it has."""

import asyncio
import contextlib
import dataclasses
import shutil
import tomllib
from pathlib import Path

import pytest
import torch
from torch import nn

from benchmarks.harness.polling import until
from decoupled_diloco import machine
from decoupled_diloco.errors import UsageError
from decoupled_diloco.layout import TensorSpec
from decoupled_diloco.protocol import ours
from decoupled_diloco.recipes import SHORT_RUN
from decoupled_diloco.rpc.settings_proto import settings_from_proto, settings_to_proto
from decoupled_diloco.settings import RunSettings
from diloco_fleet.local.plan import run_flags
from diloco_fleet.local.prepare import write_settled
from diloco_fleet.local.restore import begun_at
from diloco_fleet.local.settings import resolve, resolve_resumed
from diloco_fleet.planning.options import load_fleet
from diloco_fleet.run_files import RunFiles
from synchronizer_server.leader.first_layout import first_layout
from synchronizer_server.node.run_settings import SettingsAdopted
from synchronizer_server.replication import messages
from synchronizer_server.store.paths import StorePaths
from synchronizer_server.store.run_layout import layout_from, read_run, with_settled_values
from synchronizer_server.store.stored_settings import check_settings
from synchronizer_server.tape.reader import Tape
from tests.support.run_settings import paper_settings
from tests.support.synchronizer.recipe_choices import choose, listing, of_recipe
from tests.support.synchronizer.replication_kit import claim_of
from tests.support.synchronizer.shard_kit import Replica

RELEASES = sorted((Path(__file__).parents[2] / "compatibility").glob("*/finished"))
USUAL, CLASSIC = RunSettings(), RunSettings.from_recipe("classic")


@pytest.mark.parametrize(
    ("given", "implied"),
    [
        ({}, {}),
        ({"quorum": 2}, {}),
        ({"sync_interval": 12}, {}),
        ({"sync_interval": 48, "codec_up": "bf16", "merge": "average"}, {}),
        ({"sync_interval": 4}, {"num_fragments": 4}),
        ({"sync_interval": 1}, {"num_fragments": 3}),
        ({"sync_interval": 4, "num_fragments": 12}, {}),
        ({"overlap": 12}, {"num_fragments": 13}),
        ({"outer_optimizer": "isoloco-wide"}, {}),
        ({"outer_optimizer": "isoloco"}, {"outer_learning_rate": 0.7}),
        ({"recipe": "fast"}, {}),
        ({"recipe": "finetune"}, {"outer_optimizer": "nesterov"}),
        ({"recipe": "classic"}, of_recipe(paper_settings())),
    ],
    ids=str,
)
def test_every_way_to_begin_a_run_gives_the_same_settings(given, implied, tmp_path):
    expected = RunSettings(**given | implied)
    assert RunSettings.from_recipe(**given) == load_fleet(given, None)[1].value == expected
    launched = resolve(given, {}, None, default_run_id="run")
    assert of_recipe(launched.run.value) == of_recipe(expected)
    assert launched.describe()[0].startswith(f"recipe {expected.recipe}: ")
    for choice in (choose(tmp_path, **given), choose(tmp_path, listing(tmp_path, **given))):
        assert choice.run == expected


@pytest.mark.parametrize("release", RELEASES, ids=lambda x: x.parent.name)
def test_a_released_run_and_its_snapshots_stay_classic(release, tmp_path):
    store = shutil.copytree(release / "store", tmp_path / "store")
    for is_restored in (False, True):
        if is_restored:
            (store / "settings.json").unlink(missing_ok=True)
            shutil.rmtree(store / "tape", ignore_errors=True)
        for file in (None, listing(tmp_path)):
            run = choose(store, file).run
            assert (run.recipe, run.codec_down, run.sync_interval) == ("classic", "bf16", 24)
            assert (run.weighting, run.merge) == ("paper", "rda")
    begun = begun_at(release / "snapshots", "latest")
    branch = resolve({}, {}, None, default_run_id="a", begun=begun).run.value
    assert (branch.recipe, branch.outer_optimizer) == ("classic", "nesterov")


@pytest.mark.parametrize("is_listed", [False, True])
@pytest.mark.parametrize(
    "leader",
    [CLASSIC, RunSettings(recipe="fast", weighting="paper", merge="rda")],
    ids=["classic", "0.8.0"],
)
def test_a_new_standby_takes_the_recipe_of_its_leader(is_listed, leader, tmp_path):
    message = settings_to_proto(leader)
    standby = choose(tmp_path, listing(tmp_path) if is_listed else None)
    with pytest.raises(SettingsAdopted) as caught:
        standby.adopt(settings_from_proto(message))
    assert caught.value.run == leader
    adopted = dataclasses.replace(standby, run=caught.value.run)
    assert adopted.adopt(settings_from_proto(message)) is None
    assert adopted.is_interval_open == (leader != CLASSIC)


@pytest.mark.parametrize("num_tensors", [3, 18, 40])
def test_h_does_not_depend_on_how_the_length_is_given(num_tensors):
    tensors = [TensorSpec(name=f"w{i}", shape=(4, 4), dtype="float32") for i in range(num_tensors)]
    for run in (USUAL, RunSettings(total_global_steps=100), RunSettings(total_tokens=100)):
        assert first_layout(run, tensors, "", lambda *_: True).settings == run


@pytest.mark.parametrize(
    ("values", "tokens_per_step", "interval"),
    [
        ({"total_global_steps": 1200}, 0, 6),
        ({"total_global_steps": 1201}, 0, 12),
        ({"total_tokens": 8 * 64 * 1200}, 64, 6),
        ({"total_tokens": 8 * 64 * 1201}, 64, 12),
        ({"total_tokens": 9999, "trainer_json": '{"batch_size": 4, "sequence_length": 8}'}, 0, 6),
        ({"total_tokens": 100}, 0, 12),
        ({}, 64, 12),
        ({"total_global_steps": 100, "num_learners": 7}, 0, 12),
        ({"total_global_steps": 100, "overlap": 6}, 0, 12),
        ({"total_global_steps": 100, "outer_optimizer": "nesterov"}, 0, 12),
    ],
)
def test_only_a_short_run_of_many_learners_merges_more_often(values, tokens_per_step, interval):
    tensors = [TensorSpec(name=f"w{i}", shape=(4, 4), dtype="float32") for i in range(18)]
    run = RunSettings(**{"num_learners": 8} | values)
    first = first_layout(run, tensors, "", lambda *_: True, tokens_per_step)
    assert first.settings.sync_interval == first.layout.num_fragments == interval
    assert first.settings.codec_up == first.settings.codec_down == f"int{interval // 3}"


def test_a_given_codec_rules_out_the_values_of_a_short_run(tmp_path):
    short = choose(tmp_path, num_learners=8).run.with_values(SHORT_RUN)
    assert choose(tmp_path, num_learners=8).allows(short)
    assert not choose(tmp_path, num_learners=8, codec_down="int4").allows(short)


def test_a_short_run_keeps_its_interval_if_memory_or_a_held_layout_needs_it():
    tensors = [TensorSpec(name=f"w{i}", shape=(4, 4), dtype="float32") for i in range(18)]
    run = RunSettings(num_learners=8, total_global_steps=100)
    usual = first_layout(run, tensors, "", lambda layout, _: layout.num_fragments >= 12)
    assert usual.settings == run
    assert first_layout(run, tensors, usual.layout.fingerprint, lambda *_: True).settings == run


def test_a_layout_is_not_logged_before_the_run_takes_it(caplog):
    """Every join computes one, while the leader waits for its shards."""
    caplog.set_level("INFO")
    first_layout(USUAL, [TensorSpec(name="w", shape=(4, 4), dtype="float32")], "", lambda *_: True)
    assert "takes H" not in caplog.text


@contextlib.asynccontextmanager
async def served(store, **flags):
    choice = choose(store, **flags)
    replica = Replica(store, 0, choice.run)
    replica.start_synchronizer()
    replica.server.choice = choice
    try:
        await replica.serves()
        yield replica
    finally:
        await replica.stop_synchronizer()


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("why", "interval"), [("too little memory", 24), ("", 12), ("a short run", 6)]
)
async def test_the_interval_of_the_first_join_lasts(why, interval, tmp_path, monkeypatch, caplog):
    caplog.set_level("INFO")
    store = tmp_path / "store"
    flags = {"num_learners": 8 if "short" in why else 1, "total_global_steps": 99}
    if "memory" in why:
        monkeypatch.setattr(machine, "memory_limit", lambda: 10**8)
    launched = resolve(flags, {}, None, default_run_id="run")
    assert "--sync-interval" not in run_flags(launched.run.value, launched.left_open)
    (tmp_path / "config.toml").write_text(launched.to_toml())
    model = nn.ParameterList(torch.ones(4, 4) for _ in range(18))
    async with served(store, **flags) as replica:
        before, learner = replica.run, replica.learner(model, "a")
        await asyncio.to_thread(learner.__enter__)
        await until(lambda: replica.engine.core.state.seeded)
        run = learner.settings
        await asyncio.to_thread(learner.__exit__, None, None, None)
    assert (run.recipe, run.sync_interval, run.num_fragments) == ("auto", interval, interval)
    assert run.codec_up == run.codec_down == ("int2" if interval == 6 else "int4")
    assert why in caplog.text
    assert caplog.text.count("takes H") == 1
    assert Tape(store / "tape").settings == run

    # A standby that started before the join agrees with one that starts afterwards.
    description, restarted = read_run(StorePaths(store, 0), "run"), choose(store).run
    assert layout_from(description, before).num_fragments == min(18, interval)
    sent = messages.run_message(claim_of(1), description, before, proof=b"").run.settings_json
    for standby in (before, restarted):
        messages.check_settings(sent, with_settled_values(description, standby), ours())

    assert of_recipe(restarted) == of_recipe(choose(store, listing(tmp_path)).run) == of_recipe(run)
    resumed = resolve_resumed({}, {}, None, tmp_path / "config.toml").run.value
    assert of_recipe(resumed) == of_recipe(run)
    write_settled(RunFiles(tmp_path), launched)
    written = tomllib.loads((tmp_path / "config.toml").read_text())["run"]
    assert written["sync_interval"] == written["num_fragments"] == interval
    assert resolve_resumed({}, {}, None, tmp_path / "config.toml").run.value == resumed
    for change in ({"codec_up": "int8"}, {"sync_interval": 12}):
        for choice in (choose(store, **change), choose(store, listing(tmp_path, **change))):
            assert of_recipe(choice.run) == of_recipe(run) | change
    if why:
        with pytest.raises(UsageError, match=f"has num_fragments = {interval}, not 12"):
            check_settings(store, before)

    # A restored snapshot has only the description.
    (store / "settings.json").unlink()
    shutil.rmtree(store / "tape")
    assert of_recipe(choose(store).run) == of_recipe(run)


NESTEROV = {"outer_optimizer": "nesterov", "outer_learning_rate": 0.4}
DENSE = {"outer_optimizer": "isoloco-dense"}


@pytest.mark.parametrize(
    ("began", "given", "implied"),
    [
        ({}, {"recipe": "finetune"}, NESTEROV),
        ({}, {"recipe": "finetune", "outer_optimizer": "sgd"}, {}),
        ({"outer_optimizer": "isoloco"}, {"recipe": "finetune"}, NESTEROV),
        ({"recipe": "finetune"}, {"recipe": "fast"}, DENSE),
        ({"recipe": "finetune", "outer_optimizer": "sgd"}, {"recipe": "finetune"}, {}),
        ({"outer_optimizer": "isoloco-wide"}, {"recipe": "fast"}, {}),
        ({"outer_learning_rate": 0.5, "weighting": "paper"}, {"recipe": "fast"}, {}),
        (
            {"recipe": "classic", "codec_up": "int8"},
            {"recipe": "auto"},
            DENSE | {"codec_down": "int4", "weighting": "tokens", "merge": "rescaled"},
        ),
        ({}, {"outer_optimizer": "cgad"}, {"outer_learning_rate": 0.001, "outer_momentum": 0.9}),
        ({}, {"outer_optimizer": "isoloco", "outer_learning_rate": 0.5}, {}),
        (
            {"outer_optimizer": "cgad"},
            {"outer_optimizer": "nesterov"},
            NESTEROV | {"outer_momentum": 0.7},
        ),
        ({"outer_learning_rate": 0.5}, DENSE, {}),
        ({}, {"sync_interval": 4}, {}),
    ],
    ids=str,
)
def test_a_new_recipe_or_optimizer_brings_its_values_to_a_resumed_run(
    began, given, implied, tmp_path, monkeypatch
):
    first = resolve(began, {}, None, default_run_id="run")
    stored = of_recipe(first.run.value)
    file = tmp_path / "config.toml"
    file.write_text(first.to_toml())
    monkeypatch.setattr("synchronizer_server.node.run_settings.stored_settings", lambda *_: stored)
    for run in (
        resolve(given, {}, None, default_run_id="run", stored=file, begun=stored).run.value,
        choose(tmp_path, **given).run,
    ):
        assert of_recipe(run) == stored | given | implied


@pytest.mark.parametrize(
    ("given", "optimizer"), [({}, "isoloco-wide"), ({"recipe": "finetune"}, "nesterov")]
)
def test_the_chart_keeps_a_stored_flattening_unless_it_names_finetune(
    given, optimizer, tmp_path, monkeypatch
):
    stored = of_recipe(RunSettings.from_recipe("fast", outer_optimizer="isoloco-wide"))
    monkeypatch.setattr("synchronizer_server.node.run_settings.stored_settings", lambda *_: stored)
    assert choose(tmp_path, listing(tmp_path, **given)).run.outer_optimizer == optimizer


def test_a_launched_synchronizer_claims_no_unsettled_interval(tmp_path):
    launched = resolve({}, {}, None, default_run_id="run")
    flags = {k: x for k, x in of_recipe(launched.run.value).items() if k not in launched.left_open}
    line = choose(tmp_path, **flags).notes[0][1]
    assert line.startswith("recipe auto: ")
    assert "H = " not in line + launched.recipe

"""The model, limits and verdicts of `make proof-billion` and `make bench-sharding`."""

import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace

import click
import pytest
import torch
from safetensors.torch import save_file

from benchmarks.harness.released import ROOT
from benchmarks.proofs.billion import RANKS, judge
from benchmarks.sharded.limits import check_room, memory_limit, resource_limit
from benchmarks.sharded.llama import EMBEDDING, llama, num_parameters
from benchmarks.sharded.measurements import WARM_UPS, Case, Costs, costs
from benchmarks.sharded.rank import count_held, count_published, empty_model
from benchmarks.speed.sharding import Report
from benchmarks.speed.wire_stubs import prepare
from decoupled_diloco.codecs import get_codec
from decoupled_diloco.layout import layout_in
from decoupled_diloco.recipes import CLASSIC
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import copy_digest
from learner_client.model.parameters import ModuleParameters

PEAKS = {"leader": 1, "shard-0": 1} | dict.fromkeys(RANKS, 2 * 10**9 + 12)
RANK = {"global_step": 2, "cosine": 1.0, "model_bytes": 5}


def test_default_model_has_a_billion_parameters_and_llamas_embedding():
    tensors = llama(1000)
    assert num_parameters(tensors) == 1_011_910_656
    assert tensors[0].shape == (128_256, 2048)


def test_one_changed_bit_of_an_export_is_noticed(tmp_path):
    tensors = llama(0.1)
    size, layout = (
        num_parameters(tensors),
        layout_in(RunSettings.from_recipe(CLASSIC, strategy="sub-tensor"), tensors),
    )
    model, digests = empty_model(tensors).to_empty(device="cpu").float(), {}
    state = {name: x.normal_() for name, x in model.state_dict().items()}
    for fragment in layout.fragments:
        ModuleParameters(model).read_fragment(fragment, out := torch.empty(fragment.num_elements))
        digests[fragment] = copy_digest(out.numpy().data.cast("B"))
    halves = [{k: v.chunk(2)[rank].bfloat16() for k, v in state.items()} for rank in (0, 1)]
    save_file(state, tmp_path / "model.safetensors")
    assert count_published(tmp_path, digests) == size
    assert [count_held(tmp_path, halves[rank], rank) for rank in (0, 1)] == [size // 2] * 2
    halves[1][EMBEDDING].view(torch.int16)[0, 0] ^= 1
    assert count_held(tmp_path, halves[1], 1) == size // 2 - 1
    state[EMBEDDING].view(torch.int32)[0, 0] ^= 1
    save_file(state, tmp_path / "model.safetensors")
    assert count_published(tmp_path, digests) == size - layout.fragments[0].num_elements


def test_prepared_ranges_hold_the_values_of_the_whole_payload():
    layout, codec = (
        layout_in(RunSettings.from_recipe(CLASSIC, num_fragments=3), llama(2)),
        get_codec("bf16"),
    )
    whole, cut = (prepare(layout, shards, codec.name, 1) for shards in ([], ["a", "b"]))
    for (_, payload), (_, ranges) in zip(whole, cut, strict=True):
        assert len(ranges.parts) == 2
        assert b"".join(x.payload for x in ranges.parts) == bytes(payload)


@pytest.mark.parametrize("is_preferred", [True, False])
def test_process_above_its_limit_fails(is_preferred):
    with ExitStack() as stack:
        limit = memory_limit(stack, "test", 50 << 20) if is_preferred else resource_limit(50 << 20)
        small, large = (
            subprocess.run(
                [*limit.prefix, sys.executable, "-S", "-c", f"b'x' * ({mib} << 20)"],
                capture_output=True,
                check=False,
            ).returncode
            for mib in (5, 100)
        )
    assert small == 0
    assert large != 0


@pytest.mark.parametrize(("needs", "what"), [((1e18, 0), "memory"), ((0, 1e18), "disk")])
def test_machine_without_room_is_refused(tmp_path, needs, what):
    check_room(0, 0, tmp_path)
    with pytest.raises(click.ClickException, match=f"needs 1000000000.0 GB of {what}"):
        check_room(*needs, tmp_path)


@pytest.mark.parametrize(
    "change",
    [
        {"peaks": PEAKS | {"leader": 5e8}},
        {"peaks": PEAKS | {"rank-3": 2 * 10**9 + 13}},
        {"peaks": PEAKS | {"shard-2, until it was killed": 5e9}},
        {"rounds": [{"global_step": 1, "fragment": 0, "digest": "d", "contributors": "ab"}] * 2},
        {
            "rounds": [
                {"global_step": x, "fragment": 0, "digest": "d", "contributors": "ab"[:x]}
                for x in (1, 2)
            ]
        },
        {"trained": [RANK] * 3 + [RANK | {"global_step": 1}]},
        {"trained": [RANK] * 3 + [RANK | {"cosine": float("nan")}]},
        {"restored": ["e"]},
        {"peaks": PEAKS | {"restored leader": 10**9}},
        {"num_equal": {"published": 9, "model": 10}},
        {"num_equal": {"published": 10, "model": 9}},
    ],
)
def test_each_fault_breaks_one_claim_of_the_proof(change):
    sound = {
        "peaks": PEAKS,
        "idle_bytes": 7,
        "rounds": [
            {"global_step": x, "fragment": 0, "digest": "d", "contributors": "ab"} for x in (1, 2)
        ],
        "trained": [RANK] * 4,
        "num_equal": {"published": 10, "model": 10},
        "restored": ["d"],
    }
    assert all(judge(10, 2, **sound).values())
    assert list(judge(10, 2, **(sound | change)).values()).count(False) == 1


def test_a_shard_is_compared_with_the_single_process():
    single = Costs(
        cpu_s=[16], total_cpu_s=[16], leader_ms=[1], peak_bytes=16, leader_peak_bytes=16,
        leader_work_ms=[1], network_bytes=16, disk_bytes=16, digests=["a", "b"],
    )  # fmt: skip
    shard = replace(single, cpu_s=[5], peak_bytes=6, network_bytes=4, disk_bytes=4, digests="ac")
    report = Report()
    report.add_costs(10**6, {1: single, 4: shard})
    assert {name.partition(": ")[2]: x for name, x in report.comparisons.items()} == {
        "rounds of 2 with other bits": [1],
        "CPU s per sync": [5 / 16],
        "peak MB": [pytest.approx(6 / 16)],
        "network MB per sync": [0.25],
        "disk MB per sync": [0.25],
    }


@pytest.mark.release
@pytest.mark.parametrize("recipe", ["fast", "classic"])
def test_light_clients_get_the_same_bits_from_shards(recipe):
    single, sharded = costs([Case(x, "4", 3, recipe=recipe) for x in (1, 2)], syncs=1)
    assert len(set(single.digests)) == 3 * (WARM_UPS + 1)
    assert sharded.digests == single.digests
    if recipe == "classic":
        assert sharded.network_bytes < 0.7 * single.network_bytes


@pytest.mark.release
def test_proof_holds_with_a_small_model():
    command = [sys.executable, "-m", "benchmarks.proofs.billion", "--millions=10", "--fragments=8"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.count("holds:") == 10

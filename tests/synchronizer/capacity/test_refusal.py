"""A synchronizer refuses a model that cannot fit, and no other."""

import re

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco import machine
from decoupled_diloco.errors import EXIT_USAGE, DilocoError
from decoupled_diloco.layout import TensorSpec, layout_in
from decoupled_diloco.v1.shard_pb2 import ShardInfo
from synchronizer_server.capacity import check
from synchronizer_server.settings import ServerSettings
from synchronizer_server.shards.links import ShardView
from tests.support.messages import mentions, numbers
from tests.support.run_settings import paper_settings
from tests.support.synchronizer.shard_kit import running, training

GB = 10**9
INT4 = {"codec_up": "int4", "codec_down": "int4", "num_learners": 2}


def llama():
    """The 1.24 billion parameters of Llama 3.2 1B, without its norms."""
    layer = {
        "q": (2048, 2048), "k": (512, 2048), "v": (512, 2048), "o": (2048, 2048),
        "gate": (8192, 2048), "up": (8192, 2048), "down": (2048, 8192),
    }  # fmt: skip
    shapes = {f"layers.{i}.{name}.weight": x for i in range(16) for name, x in layer.items()}
    shapes["embed_tokens.weight"] = (128256, 2048)
    return [TensorSpec(name=name, shape=x, dtype="bfloat16") for name, x in shapes.items()]


@pytest.fixture
def verdict(monkeypatch, caplog):
    """Checks Llama on machines of (memory, disk) GB; returns the outcome and its text."""

    def scaled(space):
        return [None if x is None else round(x * GB) for x in space]

    def run(own, *shards, **changes):
        memory, disk = scaled(own)
        monkeypatch.setattr(machine, "memory_limit", lambda: memory)
        monkeypatch.setattr(machine, "free_disk", lambda _: disk)
        views = [
            ShardView(i, f"s{i}:1", info=ShardInfo(memory_limit_bytes=x, disk_free_bytes=y))
            for i, (x, y) in enumerate(map(scaled, shards))
        ]
        settings = paper_settings(**changes)
        caplog.clear()
        try:
            check.check_capacity(ServerSettings(), views, layout_in(settings, llama()), settings)
        except DilocoError as error:
            return "refused", error.message
        return "warned" if caplog.messages else "fits", "\n".join(caplog.messages)

    return run


@pytest.mark.parametrize(
    ("own", "changes", "outcome"),
    [
        ((14, 99), {}, "refused"),
        ((16, 99), {}, "warned"),
        ((22, 99), {}, "fits"),
        ((22, 0), {}, "refused"),
        ((22, 14), {}, "refused"),
        ((22, 15), {}, "warned"),
        ((22, 14), {"total_global_steps": 72}, "warned"),
        ((22, 12), {"total_global_steps": 72}, "refused"),
        ((None, None), {}, "fits"),
    ],
)
def test_only_less_than_the_least_is_refused(verdict, own, changes, outcome):
    assert verdict(own, **changes)[0] == outcome


def test_one_error_gives_both_shortages(verdict):
    assert numbers(verdict((8, 10))[1]) == [1_235_746_816, 8, 15.4, 21.7, 10, 14.8, 50.4, 6]


@pytest.mark.parametrize("space", [(5, 99), (1, 99), (8, 3), (None, 2)])
def test_the_named_number_of_shards_is_the_fewest_that_fit(verdict, space):
    count = int(re.search(r"use (\d+) shards", verdict(space)[1])[1])
    assert verdict((2, 99), *[space] * count) == ("fits", "")
    assert verdict((2, 99), *[space] * (count - 1))[0] == "warned"


def test_no_number_is_named_for_machines_that_are_too_small(verdict):
    assert "no number of shards" in verdict((0.31, 99))[1]


def test_the_smallest_shard_decides_and_is_named(verdict):
    outcome, text = verdict((2, 99), (9, 99), (None, None), (3, 99), (3, 99))
    assert outcome == "refused"
    assert mentions(text, "shard 2", "s2:1", "1 more", "3 GB", "memory")
    assert "use 8 shards" in text


def test_a_billion_parameters_are_admitted_to_four_shards_of_five_gigabytes(verdict):
    outcome, text = verdict((0.5, 99), *[(5, 99)] * 4, **INT4)
    assert outcome == "warned"
    assert "a snapshot needs" not in text


def test_folder_without_room_for_a_snapshot_of_shards_gets_a_warning(verdict):
    outcome, text = verdict((0.5, 9), *[(9, 99)] * 4, **INT4)
    assert outcome == "warned"
    assert "a snapshot needs" in text


@pytest.mark.asyncio
@pytest.mark.parametrize(("num_shards", "who"), [(1, "the synchronizer"), (2, "shard 0 at")])
async def test_learner_ends_with_the_refusal_and_the_run_can_still_begin(
    tmp_path, monkeypatch, num_shards, who
):
    monkeypatch.setattr(machine, "memory_limit", lambda: 10**6)
    async with running(tmp_path, num_shards) as replica:
        with pytest.raises(DilocoError, match=f"do not fit: {who}.* 1 MB of memory") as caught:
            async with training(replica):
                pass
        assert caught.value.exit_code == EXIT_USAGE
        assert not (tmp_path / "run.json").exists()
        monkeypatch.setattr(machine, "memory_limit", lambda: GB)
        for number in list(replica.shards):
            await replica.stop_shard(number)
            replica.start_shard(number)
            view = replica.engine.shards.views[number]
            await until(lambda x=view: x.info.memory_limit_bytes == GB)
        async with training(replica) as fleet:
            await fleet.rounds(1)
        assert replica.committed == 1

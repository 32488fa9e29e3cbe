"""The blend of named sources, and its counts with fixed data shards."""

import math
from itertools import islice
from unittest import mock

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import DataLoader

from decoupled_diloco.values.data_sources import DataSource
from learner_client import Learner, UsageError
from learner_client.data.mixture import Mixture
from learner_client.data.order import make_order
from learner_client.data.record import SourceCount
from learner_client.integrations.loading import FleetBatchSampler, Source
from tests.support.documents import blocks, page
from tests.support.learner.learner_kit import descend, make_model, read_ahead, started
from tests.support.run_settings import paper_settings

SOURCES = {"web": 4000, "code": 2000}


@given(
    st.lists(st.integers(0, 100), min_size=1).filter(any),
    st.integers(0, 10**15),
    st.integers(1, 9000),
)
def test_any_run_of_samples_has_the_shares_to_within_a_few(weights, first, count):
    mixture = Mixture({str(i): 1 for i in range(len(weights))})
    mixture.set_weights({str(i): weight for i, weight in enumerate(weights)})
    counts = np.bincount(mixture.choose(first, count), minlength=len(weights))
    assert counts == pytest.approx(np.array(weights) * count / sum(weights), abs=5)
    assert not counts[np.array(weights) == 0].any()


def test_the_order_of_a_named_source_never_changes():
    assert list(make_order(DataSource("web", 8, "5"), 1)) == [7, 5, 4, 2, 0, 1, 3, 6]


@pytest.mark.parametrize(
    ("sources", "weights", "remedy"),
    [
        ({}, None, "give 1 to 1024"),
        ({str(i): 1 for i in range(1025)}, None, "give 1 to 1024"),
        ({"my web": 5}, None, "use 1 to 64 letters"),
        ({"web": []}, None, "has 0 samples"),
        ({"web": 0.7}, None, "a data set or its length"),
        ({"web": "web.txt"}, None, "a data set or its length"),
        ({"web": Source("web.txt")}, None, "a data set or its length"),
        *(({"web": Source(9, block_size=x)}, None, "an integer from 0") for x in (-1, 0.5, True)),
        ({"web": Source(9, block_size=3, open_blocks=0)}, None, "an integer from 1 to 65536"),
        ({"web": Source(9, fingerprint=["a.bin"])}, None, "give a string"),
        (100, {"web": 1}, "instead of a length"),
        (SOURCES, [1, 2], "give a dict"),
        (SOURCES, {"wbe": 1}, "spelling"),
        (SOURCES, {"web": 0}, "sum above 0"),
        *((SOURCES, {"web": x}, "finite number") for x in (-1, math.nan, math.inf, "1")),
    ],
)
def test_bad_sources_and_weights_are_refused_at_once(sources, weights, remedy):
    with pytest.raises(UsageError, match=remedy):
        FleetBatchSampler(None, sources, 4, weights=weights)


@pytest.mark.parametrize("read", [Learner.batches, lambda _, x: read_ahead(x)])
def test_with_shards_a_source_continues_in_other_mixtures_and_under_another_seed(
    tmp_path, caplog, read
):
    seen = []
    stages = [(SOURCES, None), (SOURCES, {"web": 1, "code": 3}), ({**SOURCES, "math": 999}, None)]
    for seed, (sources, weights) in enumerate(stages):
        with started(tmp_path) as (learner, step):
            sampler = FleetBatchSampler(learner, sources, 8, weights=weights, seed=seed)
            for batch in islice(read(learner, sampler), 4):
                seen += batch
                step()
    assert "SEED_DIFFERS" in caplog.text
    assert "DATA_NOT_RESUMED" not in caplog.text
    with started(tmp_path / "whole") as (learner, _):
        index, count = learner.rank_shard
        for name, indices in (("web", range(4000)), ("code", range(4000, 6000))):
            own = [x for x in seen if x in indices]
            assert own == next(
                iter(FleetBatchSampler(learner, SOURCES, len(own), weights={name: 1}))
            )
            assert set(own) <= set(indices[index::count])


def test_with_shards_a_restart_continues_the_open_blocks(tmp_path):
    sources = {"web": Source(4000, block_size=16, open_blocks=4)}
    seen = []
    for _ in range(2):
        with started(tmp_path) as (learner, step):
            for batch in islice(learner.batches(FleetBatchSampler(learner, sources, 8)), 4):
                seen += batch
                step()
    assert len(set(seen)) == 64
    assert len({index // 16 for index in seen}) == 4


def test_with_shards_a_loaded_state_continues_a_mixture(tmp_path):
    with started(tmp_path) as (learner, _):
        first, second = (FleetBatchSampler(learner, SOURCES, 8) for _ in range(2))
        next(iter(first))
        second.load_state_dict(first.state_dict())
        assert next(iter(second)) == next(iter(first))


@pytest.mark.parametrize(("began_in", "most_alike"), [("0.8.0", 3), ("0.7.0", 4)])
def test_an_islands_step_blends_its_sources_unless_an_earlier_release_began_the_run(
    tmp_path, began_in, most_alike
):
    with started(tmp_path) as (learner, step):
        if began_in == "0.7.0":
            count = SourceCount(Mixture(SOURCES).sources[0].label, 0, 4, 10, 1)
            learner._position.sources.named.load([count])
        next(iter(FleetBatchSampler(learner, SOURCES, 1)))
        step()
    by_rank = []
    with started(tmp_path) as (learner, _):
        size = learner.settings.num_learners
        for rank in range(4):
            with mock.patch.object(Learner, "rank_shard", (size * rank, size * 4)):
                sampler = FleetBatchSampler(learner, SOURCES, 1, weights={"web": 1, "code": 1})
                by_rank.append([index < SOURCES["web"] for (index,) in islice(sampler, 100)])
    assert np.sum(by_rank, axis=1) == pytest.approx([50] * 4, abs=2)
    num_web = np.sum(by_rank, axis=0)
    assert set(np.maximum(num_web, 4 - num_web)) - {2} == {most_alike}
    assert (2 in num_web) == (began_in == "0.8.0")


def test_the_manuals_mixture_anneals_and_its_documents_are_packed():
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters())
    run = paper_settings(
        num_learners=1, total_global_steps=20, num_fragments=2, sync_interval=2, overlap=1
    )
    names = {name: [i] * 999 for i, name in enumerate(["web", "code", "books"])}
    names |= {"FleetBatchSampler": FleetBatchSampler, "DataLoader": DataLoader, "torch": torch}
    mixing, packing = (
        x for x in blocks(page("training-loop")) if "weights=" in x or "collate_fn" in x
    )
    with Learner(model, optimizer, tokens_per_step=1, mode="local", settings=run) as learner:
        exec(mixing, names := names | {"learner": learner})
        seen = []
        for batch in learner.batches(names["loader"]):
            seen.append(set(batch.tolist()))
            descend(model, optimizer)
        assert (seen[0], seen[-1]) == ({0, 1}, {0, 2})
        exec(packing, names := names | {"documents": [torch.ones(100)] * 999, "PAD": 0})
        rows = next(iter(names["loader"]))
        assert (rows.shape, rows.sum()) == ((4, 2048), 6400)

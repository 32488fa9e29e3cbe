"""A rank's bookkeeping grows with the ranks plus the tensors, and not with their product."""

import cProfile
import inspect
import json
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st
from torch.distributed.device_mesh import DeviceMesh

from benchmarks.island.simulated import PHASES, SimulatedIsland, llama_70b
from learner_client.core.rank_table import RankTable
from tests.support.tiers import for_release


def counts(num_layers, mesh):
    """The function calls of rank 0 in each phase, and the bytes that it receives."""
    island = SimulatedIsland(llama_70b(num_layers), mesh, num_fragments=3)
    found = Counter(bytes=island.received_bytes(0))
    with island.alone(0) as phases:
        for phase in PHASES:
            with cProfile.Profile() as profile:
                assert next(phases) == phase
            found[phase] = sum(x.callcount for x in profile.getstats())
        phases.close()
    return found


@pytest.mark.integration
@pytest.mark.skipif(
    "_rank" not in inspect.signature(DeviceMesh.__init__).parameters,
    reason="this torch cannot build the mesh of a simulated rank",
)
@pytest.mark.parametrize("many", [(1, 16), *for_release((4, 8))], ids=["sharded", "hybrid"])
def test_further_layers_cost_a_rank_the_same_among_more_ranks(many, monkeypatch):
    # The search for owners has a fixed bound, which these small islands do not reach.
    monkeypatch.setattr("learner_client.island.blocks._MAX_COMPARISONS", 0)
    few = min(many[0], 2), 2
    before, after = (counts(4, mesh) - counts(1, mesh) for mesh in (few, many))
    growth = {key: after[key] / before[key] for key in (*PHASES, "bytes")}
    assert max(growth.values()) < 1.15, growth


@given(st.lists(st.dictionaries(st.sampled_from("abcd"), st.tuples(st.integers(0, 2))), max_size=5))
def test_a_stored_table_keeps_its_values_and_shares_equal_columns(rows):
    table = RankTable(**json.loads(json.dumps(RankTable.of(rows).to_json())))
    assert [table.row(rank) for rank in range(len(rows))] == rows
    columns = {k: {i: x[k] for i, x in enumerate(rows) if k in x} for row in rows for k in row}
    assert {name: x.by_rank for name, x in table.columns.items()} == columns
    assert len(set(table.columns.values())) == len(set(map(repr, columns.values())))

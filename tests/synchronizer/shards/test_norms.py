"""A model whose norms would overflow a command to a shard is refused before it is uploaded."""

import pytest

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.layout import TensorSpec, layout_in
from synchronizer_server.capacity.check import check_capacity
from synchronizer_server.settings import ServerSettings
from synchronizer_server.shards.links import ShardView
from tests.support.messages import raises
from tests.support.run_settings import paper_settings
from tests.support.tiers import for_release


@pytest.mark.parametrize(
    "remedy", [{"granularity": "tensor"}, *for_release({"num_fragments": 4}, {"num_shards": 0})]
)
def test_too_many_rows_are_refused_and_each_remedy_works(tmp_path, remedy):
    tensors = [TensorSpec(name=x, shape=(300_000, 2), dtype="float32") for x in "abcd"]

    def check(num_shards=2, num_fragments=2, granularity="row"):
        run = paper_settings(num_fragments=num_fragments, granularity=granularity, overlap=1)
        shards = [ShardView(x, f"shard-{x}:1") for x in range(num_shards)]
        check_capacity(ServerSettings(store=tmp_path), shards, layout_in(run, tensors), run)

    with raises(Reason.CONFIG_CONFLICT, "600,000", "more fragments", kind=UsageError):
        check()
    check(**remedy)

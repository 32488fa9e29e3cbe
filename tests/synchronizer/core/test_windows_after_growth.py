"""The leader's shuffle windows follow the order of a source that has grown."""

from dataclasses import replace

import pytest

from decoupled_diloco.values.data_sources import DataSource
from learner_client.data.leases.samples import SourceSamples
from synchronizer_server.core.data.leases import DataLeases
from tests.support.core.leases_kit import ONE

WEB = DataSource("web", 4000, "1", block_size=25, open_blocks=4)


@pytest.mark.parametrize("num_new", [500, 9000])
@pytest.mark.parametrize("num_before", [0, 1030, 4500])
def test_sites_lease_each_sample_once_and_share_few_blocks(num_before, num_new):
    leases = DataLeases(length=0, lease_length=1)
    leases.declare(WEB)
    held = {name: [] for name in "abcd"}

    def lease_until(num_samples):
        while leases.totals_by_source()["web"].leased < num_samples:
            for name, own in held.items():
                where = leases.grant(name, ONE, str(len(own)), "web", 25).where
                own.append((0, range(where.start, where.stop)))

    lease_until(num_before)
    leases.sources["web"].grow(replace(WEB, length=4000 + num_new, may_grow=True))
    source = leases.sources["web"].source
    epoch, end = source.find_epoch(source.growth[0][0])
    lease_until(end + source.length)
    by_site = [SourceSamples(source).find(own) for own in held.values()]
    for whole in (epoch, epoch + 1):
        indices = [[index for at, index in own if at == whole] for own in by_site]
        assert sorted(x for own in indices for x in own) == list(range(source.length))
        num_blocks_read = sum(len({index // 25 for index in own}) for own in indices)
        assert num_blocks_read <= 2.1 * source.length / 25, "without windows it is 4 times"

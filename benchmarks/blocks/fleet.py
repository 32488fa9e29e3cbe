"""The real leases of a leader and its sites, without tensors or a network."""

import itertools
from typing import Final

from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import Incarnation
from learner_client.data.leased_data import LeasedData
from learner_client.data.leases.samples import Index
from learner_client.data.leases.values import Lease
from learner_client.data.mixture import Mixture
from learner_client.island.data import BlockDealer
from learner_client.sync.lease_messages import add_places
from synchronizer_server.core.coverage import Coverage
from synchronizer_server.core.data.holders import Places
from synchronizer_server.core.data.leases import DataLeases
from synchronizer_server.rpc.convert import places_from

_SETTINGS: Final = RunSettings.from_recipe(data_mode="leases")
_FIRST: Final = Incarnation(1, 1)


class Site:
    """An island's first rank.

    Attributes:
        batches: the samples of each step, as the island's ranks divide them.
        num_merged: its merged steps. The last sync's steps are not merged yet.
    """

    def __init__(self) -> None:
        self.data = LeasedData(is_over=lambda: False, failure=lambda: None, on_wait=lambda _: None)
        self.data.begin(_SETTINGS, sources=())
        self.dealer = BlockDealer()
        self.coverage = Coverage()
        self.batches: list[list[Index]] = []
        self.num_merged = 0


class Fleet:
    """Sites that draw batches from one mixture. A site joins with its first step."""

    def __init__(self, mixture: Mixture, batch_size: int) -> None:
        self.leases = DataLeases(length=0, lease_length=_SETTINGS.data_lease_length)
        self.sites: dict[str, Site] = {}
        self._mixture = mixture
        self._batch_size = batch_size
        self._request_ids = map(str, itertools.count())

    def step(self, name: str) -> None:
        """Lets a site train one batch, and merges its step of one sync ago."""
        if name not in self.sites:
            self.sites[name] = Site()
        site = self.sites[name]
        while (batch := site.data.take(self._batch_size, mixture=self._mixture)) is None:
            self._grant(name)
        site.batches.append(site.dealer.arrange(batch, self._mixture))
        report = pb.InnerStep()
        add_places(report, site.data.trained().places)
        places = places_from(report)
        step = len(site.batches)
        self.leases.reported(name, _FIRST, step, Places((0, 0), places))
        if step > _SETTINGS.sync_interval:
            site.coverage.on_merged(0, site.num_merged, site.num_merged + 1)
            site.num_merged += 1
            self.leases.settle(lambda x: self.sites[x].coverage, num_fragments=1)
        self._grant(name)

    def kill(self, name: str) -> None:
        """Reclaims the unmerged samples of a site, which takes no further step."""
        self.leases.give_back(name, _FIRST)

    def _grant(self, name: str) -> None:
        data = self.sites[name].data
        while wishes := data.list_wishes():
            data.on_requested()
            for source, size, *_ in wishes:
                self.leases.declare(source)
                got = self.leases.grant(name, _FIRST, next(self._request_ids), source.name, size)
                assert got is not None, "a site stays below the leader's limits"
                at = got.where
                lease = Lease(lease_id=got.lease_id, epoch=0, start=at.start, stop=at.stop)
                data.on_granted({source: [lease]})

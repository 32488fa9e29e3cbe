"""A simulated shard: the shipped `Shard` and its services on a simulated volume and network."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing
from typing import Any

from decoupled_diloco.codecs import Payload
from decoupled_diloco.storage.range_files import RangeFile
from decoupled_diloco.v1 import shard_pb2 as pb
from decoupled_diloco.v1 import shard_pb2_grpc, synchronizer_pb2_grpc
from diloco_fleet.simulation.environment import Environment
from diloco_fleet.simulation.machine import CHECKPOINT_EVERY, Machine, SimulatedRunner
from diloco_fleet.simulation.rpc import Server
from diloco_fleet.simulation.shard_oracle import MemoryVolume
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.service.shard import RangeService, ShardService
from synchronizer_server.shards.ranges import Ranges, Workers
from synchronizer_server.shards.session import Shard
from synchronizer_server.shards.store import RangeStore


class SimulatedShard(Machine):
    """One shard process; its volume survives it.

    Attributes:
        volumes: all volumes that it has had. It uses the last.
    """

    def __init__(self, environment: Environment, address: str) -> None:
        super().__init__(environment, address)
        self.volumes: list[MemoryVolume] = []
        self._shard: Shard | None = None
        self.replace_volume()

    @property
    def ranges(self) -> Ranges | None:
        """The ranges that its latest run holds in memory."""
        return None if self._shard is None else self._shard.ranges

    def replace_volume(self) -> None:
        """Gives the dead process an empty volume."""
        assert not self.is_alive, f"{self.name} is using its volume"
        self.volumes.append(_Volume(self))

    async def main(self) -> None:
        """Wires a shard, as `synchronizer_server.node.shard.ShardProcess` does."""
        environment = self.environment
        loop = self.loop
        tensors = SimulatedRunner(loop, environment)
        store, reads, background = (self.disk_runner() for _ in range(3))
        self._shard = shard = _ObservedShard(
            self,
            Workers(
                tensors=tensors,
                store=store,
                reads=reads,
                snapshots=reads,
                background=background.submit,
            ),
        )
        server: Any = Server(loop)
        refusals = Refusals(loop.time)
        shard_pb2_grpc.add_ShardServiceServicer_to_server(ShardService(shard, refusals), server)
        synchronizer_pb2_grpc.add_SynchronizerServiceServicer_to_server(
            RangeService(shard, refusals), server
        )
        environment.rpc.servers[self.name] = server
        raise await shard.failure


class _ObservedShard(Shard):
    """Shows the oracle what it reports, between the fault points ``prepared`` and ``loaded``."""

    def __init__(self, process: SimulatedShard, workers: Workers) -> None:
        environment = process.environment
        self._loop = process.loop
        self._volume = process.volumes[-1]
        self._oracle = environment.oracle.shards
        super().__init__(
            RangeStore(self._volume),
            workers,
            dial=environment.rpc.open_channel,
            measure=pb.ShardInfo,
            checkpoint_every=environment.rng.choice(CHECKPOINT_EVERY),
        )

    async def control(
        self, first: pb.ControlRequest, requests: AsyncIterator[pb.ControlRequest]
    ) -> AsyncGenerator[pb.ControlResponse, None]:
        loads: dict[int, pb.LoadVersions] = {}

        async def observed() -> AsyncIterator[pb.ControlRequest]:
            async for request in requests:
                if request.HasField("load"):
                    loads[request.number] = request.load
                    self._volume.users.add(first.hello.process_id)
                yield request

        async with aclosing(super().control(first, observed())) as responses:
            async for response in responses:
                if not response.slab_digests:
                    yield response
                    continue
                name = "loaded" if response.number in loads else "prepared"
                self._loop.point(f"{name}:before")
                if name == "loaded" and self._loop.is_alive:
                    self._oracle.on_loaded(self._volume, loads.pop(response.number))
                yield response
                self._loop.point(f"{name}:after")


class _Volume(MemoryVolume):
    """A volume with fault points, a disk that fills, and the oracle."""

    def __init__(self, process: SimulatedShard) -> None:
        super().__init__(process.name)
        self._process = process
        self._oracle = process.environment.oracle.shards

    def write(self, name: str, parts: Sequence[Payload]) -> None:
        def write() -> None:
            MemoryVolume.write(self, name, parts)
            self._oracle.on_file_changed(self, name)

        file = RangeFile.parse(name)
        kind = "file" if file is None else "entry" if file.is_entry else "checkpoint"
        self._process.write_file(f"write_{kind}", write)

    def remove(self, name: str) -> None:
        def remove() -> None:
            MemoryVolume.remove(self, name)
            self._oracle.on_file_changed(self, name)

        self._process.access_disk("remove_file", remove)

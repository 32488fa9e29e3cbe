"""A simulated shard: the shipped `Shard` and its services on a simulated volume and network."""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Any

from decoupled_diloco.v1 import shard_pb2 as pb
from decoupled_diloco.v1 import shard_pb2_grpc, synchronizer_pb2_grpc
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.service.shard import RangeService, ShardService
from synchronizer_server.shards.ranges import Ranges, Workers
from synchronizer_server.shards.session import Shard
from synchronizer_server.shards.store import ShardStore
from tests.simulation.harness.environment import Environment
from tests.simulation.harness.machine import CHECKPOINT_EVERY, Disk, Machine, SimulatedRunner
from tests.simulation.harness.rpc import Server
from tests.simulation.harness.shard_oracle import ShardVolume


class SimulatedShard(Machine):
    """One shard process; its volume survives it.

    Attributes:
        volumes: all volumes that it has had. It uses the last.
    """

    def __init__(self, environment: Environment, address: str) -> None:
        super().__init__(environment, address)
        self.volumes: list[ShardVolume] = []
        self._shard: Shard | None = None
        self.replace_volume()

    @property
    def ranges(self) -> Ranges | None:
        """The ranges that its latest run holds in memory."""
        return None if self._shard is None else self._shard.ranges

    def replace_volume(self) -> None:
        """Gives the dead process an empty volume."""
        assert not self.is_alive, f"{self.name} is using its volume"
        self.disk = disk = _ShardDisk(self)
        self.volumes.append(disk.observed)

    async def main(self) -> None:
        """Wires a shard, as `synchronizer_server.node.shard.ShardProcess` does."""
        await self.wait_for_disk()
        environment = self.environment
        loop = self.loop
        tensors = SimulatedRunner(loop, environment)
        store, reads, background = (self.disk_runner() for _ in range(3))
        self.disk.unmount()
        every = environment.rng.choice(CHECKPOINT_EVERY)
        files = ShardStore(self.disk.root, background.submit, every)
        self.disk.mount()
        self._shard = shard = _ObservedShard(
            self,
            files,
            Workers(
                tensors=tensors,
                store=store,
                reads=reads,
                snapshots=reads,
                long_reads=reads,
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

    def __init__(self, process: SimulatedShard, store: ShardStore, workers: Workers) -> None:
        environment = process.environment
        self._loop = process.loop
        self._volume = process.volumes[-1]
        self._oracle = environment.oracle.shards
        super().__init__(
            store,
            workers,
            dial=environment.rpc.open_channel,
            measure=pb.ShardInfo,
        )

    async def control(
        self, first: pb.ControlRequest, requests: AsyncIterator[pb.ControlRequest]
    ) -> AsyncGenerator[pb.ControlResponse]:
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


class _ShardDisk(Disk):
    """Shows the oracle every change of a file.

    Attributes:
        observed: the oracle's view of it.
    """

    def __init__(self, machine: SimulatedShard) -> None:
        super().__init__(machine)
        self.observed = ShardVolume(machine.name, self)
        self._changed: list[str] = []

    def on_changed(self, path: Path) -> None:
        if self.exists(path) and self.machine.environment.durability == "disk":
            self._changed.append(path.name)  # It counts once its name is synced.
        else:
            self._show(path.name)

    def sync(self, path: Path) -> None:
        super().sync(path)
        while path == self.root and self._changed:
            self.check(partial(self._show, self._changed.pop(0)))

    def _show(self, name: str) -> None:
        self.machine.environment.oracle.shards.on_file_changed(self.observed, name)

"""The process of a shard: its volume, its threads and its ports.

The constructor locks the store and binds the port. The shard then knows no run until a synchronizer
opens a control stream, and outlives any number of those. `run` ends when it is cancelled or the
store is removed. It closes the session before the port, and releases the store last.
"""

import asyncio
import contextlib
import logging
import math
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from decoupled_diloco import machine
from decoupled_diloco.errors import conflict
from decoupled_diloco.rpc.channel import check_target, open_channel, parse_address
from decoupled_diloco.rpc.extra_connections import ExtraConnections
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.tasks import cancel
from decoupled_diloco.v1 import shard_pb2, shard_pb2_grpc, synchronizer_pb2_grpc
from synchronizer_server.node.ports import Ports
from synchronizer_server.node.snapshot_folder import WAIT_S
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.runner import ThreadRunner
from synchronizer_server.service.shard import RangeService, ShardService
from synchronizer_server.settings import ServerSettings
from synchronizer_server.shards.ranges import Workers
from synchronizer_server.shards.session import Shard
from synchronizer_server.shards.store import ShardStore

logger = logging.getLogger(__name__)

_LIMIT_INTERVAL_S: Final = 10.0
"""Seconds between two readings of the memory limit, which opens three files per cgroup."""

PORT_SIZING: Final = RunSettings(num_learners=2000)
"""Sizes the port's limits, because the port opens before the run's settings are known."""


class ShardProcess:
    """Holds the ranges that a synchronizer assigns to it. Create it in its event loop.

    Attributes:
        shard: its state.
        port: the port that it listens on.

    Raises:
        DilocoError: CONFIG_CONFLICT, CONFIG_INVALID, PORT_IN_USE, STORE_LOCKED, STORAGE_FAILED.
    """

    def __init__(self, settings: ServerSettings) -> None:
        security = settings.security()
        refusals = Refusals()
        check_target(settings.address, security)
        _check_advertised(settings.advertise)
        with contextlib.ExitStack() as stack:
            background = ThreadPoolExecutor(1, "checkpoints")
            files = ShardStore(settings.store, background.submit, settings.checkpoint_every)
            stack.callback(files.close)  # last, since no thread may write without its lock
            tensors, store, reads, checks = (
                stack.enter_context(contextlib.closing(ThreadRunner(name)))
                for name in ("tensors", "store", "reads", "checks")
            )
            snapshots = ThreadRunner("snapshots")
            stack.callback(snapshots.close, WAIT_S)  # object storage must not delay a stop
            stack.enter_context(background)
            self.shard = Shard(
                files,
                Workers(
                    tensors=tensors,
                    store=store,
                    reads=reads,
                    snapshots=snapshots,
                    long_reads=checks,
                    scratch=settings.store,
                ),
                dial=partial(open_channel, purpose="shard-copy", security=security),
                dial_extras=partial(ExtraConnections, security=security),
                measure=_Meter(settings).measure,
                threads=settings.threads,
            )
            self._ports = Ports(settings, PORT_SIZING, security, refusals, is_shard=True)
            self._resources = stack.pop_all()
        server = self._ports.server
        self.port = self._ports.port
        shard_pb2_grpc.add_ShardServiceServicer_to_server(
            ShardService(self.shard, refusals), server
        )
        synchronizer_pb2_grpc.add_SynchronizerServiceServicer_to_server(
            RangeService(self.shard, refusals, self.shard.stripes), server
        )

    async def run(self) -> None:
        """Serves until cancelled.

        Raises:
            DilocoError: STORE_REMOVED.
        """
        with self._resources:
            await self._ports.start()
            scrubbing = asyncio.ensure_future(self.shard.scrubber.run())
            try:
                await self._ports.set_health(serving=True)
                logger.info("waiting for a synchronizer on port %d", self.port)
                raise await self.shard.failure
            finally:
                if self.shard.session is not None:  # its stream would outlast the ports' grace
                    await self.shard.session.aclose()
                await self._ports.stop()
                await cancel(scrubbing)
                await self.shard.scrubber.scrub_at_stop()


class _Meter:
    """Measures the process's use of the machine, for every heartbeat.

    It queries the store's disk on the event loop on purpose. If the disk hangs, no commit can
    succeed either, and the missing heartbeats let the standby take over.
    """

    def __init__(self, settings: ServerSettings) -> None:
        self._settings = settings
        self._memory_limit = 0
        self._limit_read_at = -math.inf

    def measure(self) -> shard_pb2.ShardInfo:
        if (now := time.monotonic()) > self._limit_read_at + _LIMIT_INTERVAL_S:
            self._memory_limit = machine.memory_limit() or 0
            self._limit_read_at = now
        return shard_pb2.ShardInfo(
            advertise=self._settings.advertise,
            memory_limit_bytes=self._memory_limit,
            memory_bytes=machine.resident_memory(),
            disk_free_bytes=machine.free_disk(self._settings.store),
            cpu_seconds=time.process_time(),
            max_parts=self._settings.max_parts,
        )


def _check_advertised(address: str) -> None:
    if address and (host := parse_address(address).host) in ("0.0.0.0", "::"):
        why = f"learners cannot connect to {host}; give this shard's address with --advertise"
        raise conflict(why)

"""Wires up a synchronizer process: store, Redis, ports, health checks and signals.

`Node` decides whether the process leads or follows.
"""

import asyncio
import contextlib
import gc
import logging
import secrets
import signal
import time
from collections.abc import Awaitable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import click

from decoupled_diloco import open_files
from decoupled_diloco.errors import EXIT_OK, EXIT_TERMINATED, DilocoError, Reason, conflict
from decoupled_diloco.kernels import backend, linalg, this_platform, use_threads
from decoupled_diloco.rpc.channel import (
    Address,
    check_target,
    open_channel,
    parse_address,
    require_secure,
    tune_allocator,
)
from decoupled_diloco.security.codes import DEFAULT_DAYS, Code
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.tasks import cancel, first_of
from decoupled_diloco.telemetry.journal import Journal
from decoupled_diloco.v1 import admin_pb2_grpc, replication_pb2_grpc, synchronizer_pb2_grpc
from decoupled_diloco.v1.admin_pb2 import InviteRequest
from decoupled_diloco.values.urls import Url
from synchronizer_server.capacity.check import check_capacity, has_usual_memory
from synchronizer_server.core.election import Candidate
from synchronizer_server.election.authentication import read_key
from synchronizer_server.election.leadership import Election
from synchronizer_server.http.facts import Sources
from synchronizer_server.http.history import History
from synchronizer_server.http.listener import INSECURE_HTTP_HINT, StatusPage
from synchronizer_server.http.metrics import Metrics
from synchronizer_server.leader.dependencies import Resources
from synchronizer_server.leader.first_layout import RoomCheck
from synchronizer_server.leader.snapshot_uploads import SnapshotUploads
from synchronizer_server.membership.base import Membership
from synchronizer_server.membership.redis import RedisMembership
from synchronizer_server.membership.redis_address import require_secure_redis
from synchronizer_server.membership.redis_client import RedisClient
from synchronizer_server.membership.redis_connections import RedisFiles
from synchronizer_server.membership.redis_lease import RedisLease
from synchronizer_server.merge.flattening import threads_for
from synchronizer_server.node.election_setup import new_election
from synchronizer_server.node.node import Node
from synchronizer_server.node.own_certificates import OwnCertificates
from synchronizer_server.node.ports import COMMON_SERVICES, SERVICES, Ports
from synchronizer_server.node.run_settings import SettingsAdopted, SettingsChoice
from synchronizer_server.node.shard import ShardProcess
from synchronizer_server.node.snapshot_folder import WAIT_S, SnapshotFolder
from synchronizer_server.node.standby import keep_standby_snapshots
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.runner import Runner, ThreadRunner
from synchronizer_server.service.admin import AdminService
from synchronizer_server.service.health import add_reflection
from synchronizer_server.service.switchboard import ReplicationService, Switchboard, add_misdirected
from synchronizer_server.service.synchronizer import SynchronizerService
from synchronizer_server.settings import ServerSettings
from synchronizer_server.shards.group import DeferredSync, Shards
from synchronizer_server.shards.links import ShardView
from synchronizer_server.shards.resharding import Resharding
from synchronizer_server.stats.run_warnings import RunWarnings
from synchronizer_server.stats.timings import INTERVAL_S, StoreWatch
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.identity import StoreIdentity
from synchronizer_server.store.paths import SNAPSHOTS
from synchronizer_server.store.remote_snapshots import RemoteSnapshots
from synchronizer_server.store.scrubbing import Scrubber
from synchronizer_server.store.snapshots import STAGING
from synchronizer_server.store.stored_settings import check_settings, record_settings
from synchronizer_server.tape.recording import TapeOptions

logger = logging.getLogger(__name__)

_LONG_LOAD_S: Final = 2.0


class Server:
    """One synchronizer process.

    Args:
        run: settings of the run.

    Attributes:
        node: its roles; None until it has opened its store.
        choice: how ``run`` was chosen; None if all of it was given.
    """

    def __init__(self, run: RunSettings, settings: ServerSettings) -> None:
        self._run = run
        self._has_default_authority = settings.needs_authority
        self._certificates = OwnCertificates(settings, run.run_id)
        self._settings = settings = self._certificates.settings
        self._snapshots = settings.snapshots or settings.store / SNAPSHOTS
        # Without peers, no standby ever acknowledges a round.
        is_alone = settings.durability == "standby" and not settings.peers
        self._durability = "disk" if is_alone else settings.durability
        self._stopping = asyncio.Event()
        self._tensors_runner = ThreadRunner("tensors")
        self._store_runner = ThreadRunner("store")
        self._store_watch = StoreWatch(self._store_runner, settings.store, time.monotonic)
        self._replication_runner = ThreadRunner("replication")
        self._snapshot_runner = ThreadRunner("snapshots")
        self._upload_runner = ThreadRunner("uploads")
        self._snapshot_folder = SnapshotFolder(
            settings.snapshots, settings.store, run.run_id, self._upload_runner
        )
        self._digest_runner = ThreadRunner("digests")
        self._check_runner = ThreadRunner("checks")
        self._last_damage = ""
        self._history = History()
        self._redis: RedisClient | None = None
        self._security = settings.security()
        self._is_page_open = settings.insecure or settings.http_insecure
        self._refusals = Refusals()
        self.node: Node | None = None
        self.choice: SettingsChoice | None = None

    async def serve(self) -> int:
        """Serves until SIGTERM or SIGINT; returns the exit code.

        Raises:
            DilocoError: if the process cannot start or continue.
            SettingsAdopted: from `SettingsChoice.adopt`, once everything is closed.
        """
        try:
            return await self._open_and_serve()
        except SettingsAdopted:
            if self._stopping.is_set():
                return EXIT_TERMINATED
            raise

    async def _open_and_serve(self) -> int:
        settings = self._settings
        self._check_addresses()
        snapshots, uploads = await self._open_snapshots()
        _prepare_process(settings, self._run)
        membership, lease_store = self._open_membership()
        store = DiskStore(
            settings.store,
            self._run.run_id,
            durability=self._durability,  # type: ignore[arg-type]
            snapshots=snapshots,
            num_retained=self._run.retained_updates,
            checkpoint_every=settings.checkpoint_every,
            num_shards=len(settings.shards) or 1,
        )
        store_runner = self._store_runner
        scrubber = Scrubber(
            store.checks, reader=self._check_runner, writer=store_runner, report=self._report_damage
        )
        resources = Resources(
            store=store,
            membership=membership,
            tensors_runner=self._tensors_runner,
            store_runner=store_runner,
            snapshot_runner=self._snapshot_runner,
            digest_runner=self._digest_runner,
            clock=time.monotonic,
            journal_path=settings.journal,
            security=self._security,
            on_event=None if settings.http_address is None else self._history.record,
            refusals=self._refusals,
            shards=(shards := self._shards(store, store_runner)),
            check_capacity=partial(check_capacity, settings, shards.views if shards else ()),
            has_room=self._room_check(shards.views if shards else ()),
            check_snapshots=self._snapshot_folder.check_before_seed if settings.peers else None,
            max_parts=settings.max_parts,
            scratch=settings.store,
            uploads=uploads,
            scrub=scrubber.scrub,
            num_loaded=lambda: store.num_loaded + (shards.num_loaded if shards else 0),
            store_hang=self._store_watch.describe_hang,
            tape_options=None if settings.tape == "off" else _tape_options(settings),
            record_settings=lambda: store.originals.update(
                record_settings(settings.store, self._run)
            ),
            on_other_settings=None if self.choice is None else self.choice.adopt,
            collect_garbage=gc.collect,
        )
        try:
            check_settings(settings.store, self._run, settings.tape_dir)
            if self.choice is not None:
                self.choice.log()
            election = None if lease_store is None else self._election(lease_store, resources)
            return await self._serve(resources, election, scrubber)
        finally:
            self._close_runners()
            store.close()
            await membership.aclose()

    async def _open_snapshots(self) -> tuple[Path | None, SnapshotUploads | None]:
        """Returns the folder in which the store pins snapshots, and what uploads them."""
        await self._snapshot_folder.check_at_start(has_peers=bool(self._settings.peers))
        if not isinstance(location := self._settings.snapshots, Url):
            return location, None
        staging = self._settings.store / STAGING
        return staging, SnapshotUploads(RemoteSnapshots(location), staging, self._upload_runner)

    def _close_runners(self) -> None:
        self._tensors_runner.close()
        self._store_runner.close()
        self._replication_runner.close()
        self._snapshot_runner.close(WAIT_S)
        self._upload_runner.close(WAIT_S)
        self._digest_runner.close()
        self._check_runner.close()

    def _room_check(self, shards: Sequence[ShardView]) -> RoomCheck | None:
        """Returns None unless the first join may replace the recipe's values."""
        if (choice := self.choice) is None or not choice.is_interval_open:
            return None
        return lambda layout, run: choice.allows(run) and has_usual_memory(shards, layout, run)

    def _check_addresses(self) -> None:
        settings = self._settings
        security = self._security
        check_target(settings.address, security)
        if settings.peers or settings.shards:
            security.channel_credentials()
        for address in settings.shards:
            check_target(address, security)
        if settings.redis:
            require_secure_redis(settings.redis, insecure=settings.insecure)
        if settings.http_address is not None:
            require_secure(
                settings.http_address, insecure=self._is_page_open, instead=INSECURE_HTTP_HINT
            )

    def _report_damage(self, message: str) -> None:
        """Turns a `Scrubber`'s finding into a warning. Outside a term, only the journal gets it."""
        if (node := self.node) is None:
            return
        if node.assembled is not None:
            node.assembled.engine.warnings.set(Reason.STORE_CORRUPT, "store", message)
        elif message not in ("", self._last_damage):
            # Opening a journal may wait, which an election must not.
            self._check_runner.submit(partial(self._journal_damage, message, node.ended_at))
        self._last_damage = message

    def _journal_damage(self, message: str, global_step: int) -> None:
        path = self._settings.journal
        with contextlib.suppress(DilocoError), contextlib.closing(Journal(path)) as journal:
            RunWarnings(journal, time.monotonic, lambda: global_step).warn(
                Reason.STORE_CORRUPT, "store", message
            )

    def _shards(self, store: DiskStore, runner: Runner) -> Shards | None:
        if not (addresses := self._settings.shards):
            return None
        store_id = StoreIdentity(self._settings.store, originals=store.originals).store_id
        deferred = DeferredSync(
            needs_standby=self._durability == "standby",
            sync_record=partial(runner.submit, store.sync),
        )
        return Shards(
            addresses,
            self._run,
            process_id=secrets.token_hex(8),
            security=self._security,
            opener=open_channel,
            store_id=store_id,
            deferred=None if self._durability == "disk" else deferred,
            snapshots=self._snapshots,
        )

    def _open_membership(self) -> tuple[Membership, RedisLease | None]:
        """Returns the membership and the lease store, which is None without peers."""
        settings = self._settings
        if settings.redis is None:
            if settings.peers:
                raise conflict(
                    "peers are given but no redis: leader election needs Redis; give --redis"
                )
            return Membership(), None
        files = RedisFiles(
            ca=settings.redis_ca,
            cert=settings.redis_cert,
            key=settings.redis_key,
            password=settings.redis_password_file,
            sentinel_password=settings.redis_sentinel_password_file,
        )
        client = self._redis = RedisClient(
            settings.redis,
            self._run.run_id,
            files=files,
            timeout_s=min(2.0, self._run.lease_timeout_s / 2),
            min_replicas=settings.redis_min_replicas,
        )
        return RedisMembership(client), RedisLease(client) if settings.peers else None

    def _election(self, lease_store: RedisLease, resources: Resources) -> Election:
        settings = self._settings
        assert self._redis is not None, "peers require Redis"
        identity = StoreIdentity(settings.store, originals=resources.store.originals)
        candidate = Candidate(
            run_id=self._run.run_id,
            leader_id=secrets.token_hex(8),
            store_id=identity.store_id,
            address=settings.advertise or settings.address,
            key=read_key(settings.key_file),
            timeout_s=self._run.lease_timeout_s,
            lease_store_name=f"Redis at {self._redis.where}",
        )
        return new_election(
            candidate,
            lease_store=lease_store,
            identity=identity,
            peers=settings.peer_addresses,
            resources=resources,
            runner=self._replication_runner,
        )

    async def _serve(
        self, resources: Resources, election: Election | None, scrubber: Scrubber
    ) -> int:
        board = Switchboard()
        node = self.node = Node(self._run, self._settings, resources, board, election)
        ports = self._ports(board)
        metrics = Metrics(node, self._run.run_id)
        page = self._page(node, metrics, ports.port)

        async def serve() -> None:
            await ports.start()
            if page is not None:
                await page.start()
            await ports.set_health(serving=True)

        resharding = Resharding(
            store=resources.store,
            path=self._settings.store,
            snapshots=self._snapshots,
            shards=resources.shards,
            settings=self._run,
            runner=resources.store_runner,
            peer_positions=None if election is None else election.leadership.peer_positions,
        )
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stopping.set)
        works = [
            self._report_health(ports),
            self._store_watch.run(node.write_limit_s),
            _answer_during_load(ports, page, resources),
            metrics.measure_loop_delay(),
            scrubber.run(),
            self._certificates.keep_current(),
            ports.authority.remind_peers(),
        ]
        if election is not None and not (self._settings.snapshots or self._settings.shards):
            series = resources.store.snapshots, node.followed_cut, self._run, self._snapshot_runner
            works.append(keep_standby_snapshots(*series))
        beside = [asyncio.ensure_future(work) for work in works]
        try:
            await node.run(self._stopping, serve, resharding.run)
        finally:
            await cancel(*beside)
            await ports.stop()
            if page is not None:
                await page.stop()
        await scrubber.scrub_at_stop()  # Last, because no failover may wait for it.
        return EXIT_OK if node.finished else EXIT_TERMINATED

    async def _report_health(self, ports: Ports) -> None:
        """Fails gRPC's health checks while the store hangs, and as soon as the process stops."""
        await first_of(self._stopping.wait(), self._report_hangs(ports))
        await ports.set_health(serving=False)

    async def _report_hangs(self, ports: Ports) -> None:
        was_hanging = False
        while True:
            await asyncio.sleep(INTERVAL_S)
            hang = self._store_watch.describe_hang()
            if hang and not was_hanging:
                logger.error("%s; check the disk of %s", hang, self._settings.store)
                await ports.set_health(serving=False)
            elif was_hanging and not hang:
                logger.info("the store works again")
                await ports.set_health(serving=True)
            was_hanging = bool(hang)

    def _ports(self, board: Switchboard) -> Ports:
        if self._settings.key_file is not None:
            read_key(self._settings.key_file)
        ports = Ports(self._settings, self._run, self._security, self._refusals)
        server = ports.server
        synchronizer_pb2_grpc.add_SynchronizerServiceServicer_to_server(
            SynchronizerService(board), server
        )
        admin_pb2_grpc.add_AdminServiceServicer_to_server(AdminService(board), server)
        replication_pb2_grpc.add_ReplicationServiceServicer_to_server(
            ReplicationService(board.replication), server
        )
        add_misdirected(server, self._refusals)
        add_reflection(server, (*SERVICES, *COMMON_SERVICES))
        logger.info("serving run %s on port %d", self._run.run_id, ports.port)
        ports.authority.addresses = self._certificates.announce(ports.port)
        # A hub that is given its authority usually writes to a log that others can read.
        if self._has_default_authority:
            click.echo(_invitation(ports.authority.invite(InviteRequest(days=DEFAULT_DAYS))))
        return ports

    def _page(self, node: Node, metrics: Metrics, port: int) -> StatusPage | None:
        settings = self._settings
        if settings.http_address is None:
            return None
        host = parse_address(settings.address).host
        sources = Sources(
            node=node,
            metrics=metrics.collect,
            history=self._history,
            address=settings.advertise or str(Address(host, port)),
            peers=settings.peer_addresses,
            store=settings.store,
            free_bytes=lambda: self._store_watch.free_bytes,
            durability=settings.durability,
            redis=self._redis,
        )
        return StatusPage(
            settings.http_address,
            sources,
            is_serving=lambda: not self._stopping.is_set(),
            insecure=self._is_page_open,
        )


def _invitation(code: Code) -> str:
    return (
        f"\nTo add a machine within the next day, run this on it, with your own command:\n\n"
        f"diloco join {code} -- python train.py\n\n"
        f"It must reach {code.addresses[0]}; if not, restart with --advertise HOST:PORT. Keep the "
        "code secret.\n`diloco invite` makes another.\n"
    )


async def _answer_during_load(ports: Ports, page: StatusPage | None, resources: Resources) -> None:
    """Opens the ports during a long load, so that neither learners nor a startup probe give up.

    After a short one, a synchronizer without peers serves the calls that have waited at its port.
    """
    while not resources.num_loaded():  # noqa: ASYNC110 - the delay is the purpose
        await asyncio.sleep(_LONG_LOAD_S)
    await ports.start(is_ready=False)
    if page is not None:
        await page.start()


async def serve_shard(settings: ServerSettings) -> int:
    """Runs a shard until SIGTERM or SIGINT; returns the exit code.

    Raises:
        DilocoError: if the process cannot start or continue.
    """
    _prepare_process(settings)
    certificates = OwnCertificates(settings)
    renewing = asyncio.ensure_future(certificates.keep_current())
    try:
        return await _until_stopped(ShardProcess(certificates.settings).run())
    finally:
        await cancel(renewing)


async def serve_until_stopped(settings: ServerSettings, serving: Awaitable[None]) -> int:
    """Runs a process that sums tensors until SIGTERM or SIGINT; returns the exit code."""
    _prepare_process(settings)
    return await _until_stopped(serving)


async def _until_stopped(serving: Awaitable[None]) -> int:
    work = asyncio.ensure_future(serving)
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, work.cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await work
    return EXIT_TERMINATED


def _prepare_process(settings: ServerSettings, run: RunSettings | None = None) -> None:
    """Sets up the limits, the allocator and the kernels, so that no round waits for them."""
    open_files.raise_limit()
    tune_allocator(one_heap=True)
    use_threads(threads_for(settings.threads, run) if run else settings.threads or 1)
    backend.load()
    linalg.load()


def _tape_options(settings: ServerSettings) -> TapeOptions:
    return TapeOptions(
        folder=settings.tape_dir or settings.store / "tape",
        max_bytes=settings.tape_max_mb << 20,
        is_full=settings.tape == "full",
        platform=this_platform(),
    )

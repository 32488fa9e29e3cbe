"""The gRPC ports of a process: the main one, and an optional one for health checks."""

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Any, Final

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from decoupled_diloco import open_files
from decoupled_diloco.rpc.channel import Address, add_port, parse_address, server_options
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.security.tokens import KnownTokens
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.admin_pb2_grpc import add_AuthorityServiceServicer_to_server
from decoupled_diloco.v1.probe_pb2_grpc import add_ProbeServiceServicer_to_server
from synchronizer_server.rpc.access import REFLECTION_RULES, RULES, SHARD_RULES
from synchronizer_server.rpc.answers import Context
from synchronizer_server.rpc.deny_list import deny_list_of
from synchronizer_server.rpc.guard import Guard, identify_by, require_own_caller
from synchronizer_server.rpc.limits import PeerLimits, backlog_options
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.service.authority import AuthorityService
from synchronizer_server.service.health import BoundedHealth
from synchronizer_server.service.probe import ProbeService
from synchronizer_server.settings import ServerSettings

logger = logging.getLogger(__name__)

SERVICES: Final = (
    "decoupled_diloco.v1.SynchronizerService",
    "decoupled_diloco.v1.AdminService",
    "decoupled_diloco.v1.ReplicationService",
)
"""A synchronizer's own services. A health check may name one of them, or none."""
COMMON_SERVICES: Final = (
    "decoupled_diloco.v1.AuthorityService",
    "decoupled_diloco.v1.ProbeService",
    "grpc.health.v1.Health",
)
"""The services that `Ports` adds for every process."""
STOP_GRACE_S: Final = 1.0
CERTIFICATES_S: Final = 30.0
"""Seconds between checks for expiring certificates."""
OPEN_FILES_S: Final = 10.0
"""Seconds between counts of the open files."""


def _accept_from_one_queue(server: grpc.aio.Server) -> None:
    """Makes a server take as generic handlers the methods that generated code registers.

    gRPC keeps a task for each registered method, and waits anew for all of them after every call.
    """

    def register(service: str, handlers: dict[str, grpc.RpcMethodHandler[Any, Any]]) -> None:
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, handlers)])

    server.add_registered_method_handlers = register  # type: ignore[method-assign, assignment]


class Ports:
    """Binds the ports. Add services to ``server`` before calling `start`.

    Args:
        run: determines the number of concurrent calls to allow.
        is_shard: whether the process is a shard, which has access rules of its own.

    Attributes:
        server: the main server, behind authentication and per-peer limits.
        authority: the service that knows the revoked codes.

    Raises:
        UsageError: as `add_port`.
    """

    def __init__(
        self,
        settings: ServerSettings,
        run: RunSettings,
        security: Security,
        refusals: Refusals,
        *,
        is_shard: bool = False,
    ) -> None:
        limits = PeerLimits(settings.peer_bounds(run.overlap), time.monotonic)
        tokens = None if settings.known_tokens is None else KnownTokens(settings.known_tokens)
        denied = deny_list_of(settings.denied_file, security.cert)
        run_id = "" if is_shard else run.run_id
        self.authority = AuthorityService(settings, security, run_id, denied)
        rules = SHARD_RULES if is_shard else RULES | REFLECTION_RULES
        is_private = not (security.is_tls or security.insecure)
        identify = self._require_owner if is_private else identify_by(tokens)
        guard = Guard(identify, limits, refusals, self.authority.check, rules=rules)
        options = server_options() + backlog_options(run.num_learners, run.overlap)
        self._file_limit = open_files.current_limit()
        self._max_connections = open_files.max_connections(self._file_limit)
        options.append(("grpc.max_allowed_incoming_connections", self._max_connections))
        self.server = grpc.aio.server(options=options, interceptors=(guard,))
        _accept_from_one_queue(self.server)
        probes = ProbeService(identify_by(tokens), refusals, is_shard=is_shard)
        add_ProbeServiceServicer_to_server(probes, self.server)
        add_AuthorityServiceServicer_to_server(self.authority, self.server)
        self.port = add_port(self.server, settings.address, security, by_token=tokens is not None)
        self._address = Address(parse_address(settings.address).host, self.port)
        self._servers = [self.server]
        if settings.health_address is not None:
            self._servers.append(grpc.aio.server(options=server_options()))
            add_port(self._servers[-1], settings.health_address, Security(insecure=True))
        self._health = BoundedHealth()
        for server in self._servers:
            health_pb2_grpc.add_HealthServicer_to_server(self._health, server)
        self._security = security
        self._timers: dict[Callable[[], object], asyncio.TimerHandle] = {}
        self._is_full = False
        self._starting = asyncio.Lock()
        self._has_started = False

    async def start(self, *, is_ready: bool = True) -> None:
        """Opens all ports, once. Without ``is_ready``, health checks fail until `set_health`."""
        async with self._starting:
            if self._has_started:
                return
            if not is_ready:
                await self.set_health(serving=False)
            # This warns of expiring certificates, even if no client connects or scrapes metrics.
            self._repeat(self._security.look, CERTIFICATES_S)
            self._repeat(self._check_open_files, OPEN_FILES_S)
            for server in self._servers:
                await server.start()
            self._has_started = True

    async def set_health(self, *, serving: bool) -> None:
        """Sets the status that health checks report."""
        response = health_pb2.HealthCheckResponse
        for name in (*SERVICES, ""):
            await self._health.set(name, response.SERVING if serving else response.NOT_SERVING)

    async def stop(self) -> None:
        """Closes the ports, giving calls in flight `STOP_GRACE_S` to finish."""
        for timer in self._timers.values():
            timer.cancel()
        for server in self._servers:
            if not self._has_started:  # gRPC releases a port only if its server has run.
                await server.start()
            await server.stop(STOP_GRACE_S if self._has_started else None)
        self._has_started = True

    def _require_owner(self, context: Context) -> None:
        require_own_caller(context, self._address)

    def _repeat(self, check: Callable[[], object], interval_s: float) -> None:
        check()
        loop = asyncio.get_running_loop()
        self._timers[check] = loop.call_later(interval_s, self._repeat, check, interval_s)

    def _check_open_files(self) -> None:
        """Logs why connections are refused, because gRPC closes them without giving a reason."""
        num_open = open_files.num_open()
        was_full = self._is_full
        self._is_full = num_open >= self._max_connections
        if self._is_full and not was_full:
            logger.warning(
                "%d of at most %d open files are in use. This process refuses connections beyond "
                "%d, so that its store can still open files; %s, and restart it",
                num_open,
                self._file_limit,
                self._max_connections,
                open_files.REMEDY,
            )

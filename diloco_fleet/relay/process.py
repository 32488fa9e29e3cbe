"""The process of a relay: its port, its thread and its connection to the hub."""

import contextlib
import logging
import socket
import time
from collections.abc import Sequence
from typing import Final

from decoupled_diloco import machine
from decoupled_diloco.errors import conflict
from decoupled_diloco.rpc.channel import check_target, parse_address
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.security.identity import Role, named_by, relay_id
from decoupled_diloco.tasks import first_of
from decoupled_diloco.v1 import shard_pb2, synchronizer_pb2_grpc
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from diloco_fleet.relay.relay import Relay
from synchronizer_server.node.ports import Ports
from synchronizer_server.node.shard import PORT_SIZING
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.runner import ThreadRunner
from synchronizer_server.service.shard import RangeService
from synchronizer_server.settings import ServerSettings

logger = logging.getLogger(__name__)

_ANY_HOST: Final = ("0.0.0.0", "::")


async def run_relay(
    settings: ServerSettings, site: str, synchronizers: Sequence[str], run_id: str = ""
) -> None:
    """Serves one site until cancelled.

    Raises:
        DilocoError: CONFIG_CONFLICT, CONFIG_INVALID or PORT_IN_USE at the start.
    """
    security = settings.security()
    refusals = Refusals()
    for address in synchronizers:
        check_target(address, security)
    _check_certificate(security, site, parse_address(settings.advertise or settings.address).host)
    ports = Ports(settings, PORT_SIZING, security, refusals, is_shard=True)
    hello = pb.RelayHello(site=site, advertise=_advertised(settings, ports.port), run_id=run_id)

    def measure() -> shard_pb2.ShardInfo:
        return shard_pb2.ShardInfo(
            memory_bytes=machine.resident_memory(),
            cpu_seconds=time.process_time(),
            max_parts=settings.max_parts,
        )

    with contextlib.closing(ThreadRunner("tensors")) as runner:
        relay = Relay(hello, synchronizers, runner, measure=measure, security=security)
        service = RangeService(relay, refusals)
        synchronizer_pb2_grpc.add_SynchronizerServiceServicer_to_server(service, ports.server)
        await ports.start()
        try:
            await ports.set_health(serving=True)
            logger.info("listening for the learners of site %s at %s", site, hello.advertise)
            await first_of(relay.run(), ports.authority.follow(synchronizers))
        finally:
            await ports.stop()


def _check_certificate(security: Security, site: str, host: str) -> None:
    """Refuses a certificate of another name, which the leader would refuse for ever."""
    material = security.material
    if material is None or (certificate := material.certificate) is None:
        return
    remedy = f"diloco certs issue {relay_id(site)} --host HOST"
    if (named := named_by(certificate.uris)) is not None and named != (Role.RELAY, site):
        raise conflict(
            f"--site is {site}, but the certificate is that of {'/'.join(named)}; correct "
            f"--site, or issue one with `{remedy}`"
        )
    if host not in (*_ANY_HOST, *certificate.hosts) and "*" not in "".join(certificate.hosts):
        text = "the certificate does not name %s, so learners will refuse it; issue one with `%s`"
        logger.warning(text, host, remedy.replace("HOST", host))


def _advertised(settings: ServerSettings, port: int) -> str:
    """Returns the address that the leader gives to the site's learners."""
    address = parse_address(settings.advertise or settings.address)
    if address.host not in _ANY_HOST:
        return str(address._replace(port=address.port or port))
    if settings.advertise:
        raise conflict(
            f"learners cannot connect to {address.host}; give this relay's address with --advertise"
        )
    return f"{socket.gethostname()}:{port}"

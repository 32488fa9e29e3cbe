"""Checks addresses, TLS credentials and versions."""

import socket
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final

from decoupled_diloco.compat.wire import TOO_OLD_REMEDY, is_older
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.protocol import ours
from decoupled_diloco.rpc.channel import NO_TUNNEL, is_loopback, parse_address
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.security.handshake import TIMEOUT_S
from decoupled_diloco.security.identity import Role
from decoupled_diloco.telemetry.metrics import version
from decoupled_diloco.v1.admin_pb2 import GetRunResponse
from decoupled_diloco.v1.probe_pb2 import ProbeResponse
from diloco_fleet.admin.status import REFUSALS
from diloco_fleet.doctor.client import Client
from diloco_fleet.doctor.findings import Check, Finding, failed

_NOT_LEADING: Final = frozenset({Reason.NOT_LEADING, Reason.STARTING, Reason.DRAINING})
_MATCH_SECURITY: Final = (
    "connect as the fleet does: with a certificate or token that it accepts (see `diloco certs "
    "--help`), or with --insecure if it uses plaintext"
)


@dataclass(frozen=True, slots=True)
class Leader:
    """The leader's client, its description of the run, and the others that answered."""

    client: Client
    run: GetRunResponse
    standbys: tuple[Client, ...] = ()


def find_leader(
    addresses: Sequence[str], security: Security
) -> tuple[Leader | None, list[Finding]]:
    """Queries all addresses concurrently. If one leads, the other failures become warnings."""
    clients = [Client(parse_address(x), security) for x in addresses]
    with ThreadPoolExecutor(len(clients)) as pool:
        asked = list(pool.map(_ask, clients))
    findings = [finding for _, finding in asked]
    leader = max((x for x, _ in asked if x), key=lambda x: x.run.claim.term, default=None)
    if leader is not None:
        pairs = zip(clients, asked, strict=True)
        standbys = tuple(x for x, (leads, found) in pairs if not leads and not found.reason)
        findings = [x.warn(x.remedy) if x.reason else x for x in findings]
        return replace(leader, standbys=standbys), findings
    if not any(x.reason for x in findings):
        remedy = "give the addresses of all synchronizers; during a failover, try again"
        findings.append(Finding(Check.ADDRESS, "no leader found").fail(Reason.NOT_LEADING, remedy))
    return None, findings


def _ask(client: Client) -> tuple[Leader | None, Finding]:
    try:
        run = client.run()
    except DilocoError as error:
        if error.reason is Reason.UNIMPLEMENTED and client.introduce().is_shard:
            found = Finding(Check.ADDRESS, f"{client.address} is a shard, not a synchronizer")
            remedy = "give the addresses of the leader and the standby, which name their shards"
            return None, found.fail(Reason.CONFIG_INVALID, remedy)
        return None, explain(client, error, expected="a synchronizer")
    detail = f"{client.address} leads run {run.settings.run_id} in term {run.claim.term}"
    return Leader(client, run), Finding(Check.ADDRESS, detail)


def explain(client: Client, error: DilocoError, *, expected: str) -> Finding:
    """Finds the cause of a failed call; ``expected`` names the process that should answer."""
    address = client.address
    if error.reason in _NOT_LEADING:
        return Finding(Check.ADDRESS, f"{address} answers but is not the leader")
    if error.reason is Reason.PROTOCOL_MISMATCH:
        return failed(Check.VERSIONS, error, "install the fleet's release")
    if error.reason in {*REFUSALS, Reason.CONFIG_CONFLICT}:
        return failed(Check.TLS, error, _MATCH_SECURITY)
    if error.details.get("cause") == NO_TUNNEL:  # A direct connection would say nothing of that.
        return failed(Check.ADDRESS, error, "ask the proxy's administrator")
    # gRPC reports all of the following as UNAVAILABLE.
    try:
        socket.create_connection(address, TIMEOUT_S).close()
    except socket.gaierror, UnicodeError:
        what = "the name does not resolve"
        remedy = "check its spelling, and this machine's DNS"
    except ConnectionRefusedError:
        what = "nothing listens there"
        remedy = "check the port, and that the process runs and listens beyond 127.0.0.1"
    except OSError as cause:
        what = f"no connection ({cause})"
        remedy = "check routes, firewalls and network policies"
    else:
        what = f"accepts connections but does not answer as {expected} ({error.message})"
        remedy = "give the gRPC port, not that of the status page; a proxy must pass HTTP/2"
    return Finding(Check.ADDRESS, f"{address}: {what}").fail(Reason.UNAVAILABLE, remedy)


def check_certificates(security: Security, now: datetime) -> Iterator[Finding]:
    """Certificates of this machine that are not valid at ``now`` (UTC), or not for long.

    These are only warnings, because the handshake shows whether a certificate is accepted.
    """
    material = security.material
    for subject, valid in material.validities.items() if material else ():
        period = f"from {valid.not_before:%F %R} to {valid.not_after:%F %R} UTC"
        found = Finding(Check.TLS, f"{subject} certificate is valid {period}")
        if now < valid.not_before:
            yield found.warn("set the clock of this machine, or of the one that issued it")
        elif now >= valid.warn_at:
            yield found.warn("renew it and replace the file; nothing needs a restart")


def check_protection(client: Client, caller: str, role: Role) -> Finding:
    """Checks the security of a working connection. ``caller`` is our identity, if known."""
    if not client.security.is_tls:
        if is_loopback(client.address):
            return Finding(Check.TLS, "plaintext within this machine")
        found = Finding(Check.TLS, "plaintext between machines: no encryption or authentication")
        return found.warn("make certificates with `diloco certs fleet`, and drop --insecure")
    found = Finding(Check.TLS, f"encrypted; authenticated as {caller or 'a known peer'}")
    if caller and not caller.startswith(f"{role}/"):
        return found.warn(f"a {role} needs a certificate or token of that role: check with it")
    return found


def check_versions(run: GetRunResponse, theirs: ProbeResponse | None) -> Finding:
    """Compares protocol and release; ``theirs`` is None where no ping was answered."""
    protocol = run.protocol_version
    here = f"diloco {version()}"
    there = f"diloco {theirs.release}" if theirs else "not known"
    both = f"{here} on both sides" if here == there else f"here {here}; there {there}"
    values: dict[str, float | str] = {"protocol": protocol, "here": here, "there": there}
    found = Finding(Check.VERSIONS, f"protocol {protocol}; {both}", values)
    if theirs and is_older(theirs.release):
        return found.fail(Reason.PROTOCOL_MISMATCH, TOO_OLD_REMEDY)
    if protocol < ours().newest:
        return found.warn("they work together, but upgrade the synchronizer")
    if theirs and here != there:
        return found.warn("they work together; for exact replays, install the same everywhere")
    return found

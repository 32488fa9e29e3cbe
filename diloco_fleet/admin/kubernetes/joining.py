"""Tells the datacenters' releases how to join the hub: its addresses, and a code for each."""

import math
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Final

from cryptography.hazmat.primitives.hashes import SHA256

from decoupled_diloco.errors import UsageError
from decoupled_diloco.security.certificates import KeyPair, load_certificate
from decoupled_diloco.security.codes import new_code, parse_code
from diloco_fleet.admin.kubernetes.cluster import Cluster, Object
from diloco_fleet.admin.kubernetes.project import Release
from diloco_fleet.admin.kubernetes.waiting import Waiter

_SERVICES: Final = ("synchronizer-0", "synchronizer-1")
_PORT: Final = 50051


def joining_values(hub: Release, site: Release, waiter: Waiter) -> Object:
    """Returns a datacenter's values under ``hub`` and ``router``, once the hub is installed.

    Raises:
        DilocoError: UNAVAILABLE if the hub's addresses or authority do not appear in time.
    """

    def address(service: str) -> str:
        what = f"an address for Service {service} in {hub.cluster.where}"
        return waiter.until(partial(_address, hub.cluster, service), what)

    own = hub.installed()
    addresses = site.value("hub.addresses") or [address(name) for name in _SERVICES]
    values: Object = {"hub": {"addresses": addresses}}
    if own["router"]["enabled"]:
        values["router"] = {"address": site.value("router.address") or address("router")}
    if own["tls"]["mode"] != "auto" or site.value("hub.code"):
        return values
    what = f"the caretaker to fill Secret authority in {hub.cluster.where}"
    files = waiter.until(partial(hub.cluster.secret, "authority"), what)
    run_id = hub.cluster.call("GET", "configmaps/run")["data"]["DILOCO_RUN_ID"]
    authority = KeyPair(files["ca.crt"], files["ca.key"])
    kept = site.cluster.secret("join")

    def code(key: str, relay: str = "", hosts: Sequence[str] = ()) -> str:
        """Returns the kept code if it still fits, so that a datacenter has only one to revoke."""
        with suppress(UsageError):
            old = parse_code(kept.get(key, b"").decode(errors="replace"))
            signer = load_certificate(authority.cert, "Secret authority").parsed
            is_ours = (old.fingerprint, old.run_id) == (signer.fingerprint(SHA256()), run_id)
            if is_ours and {*hosts} <= {*load_certificate(old.unpack(signer).cert, "code").hosts}:
                return str(old)
        dialled = [f"{host}:{_PORT}" for host in addresses]
        now = datetime.now(UTC)
        new = new_code(authority, run_id, dialled, now=now, days=math.inf, relay=relay, hosts=hosts)
        return str(new)

    values["hub"]["code"] = code("code")
    if site.value("relay.enabled"):
        count = site.value("relay.replicas") or 1
        hosts = [f"relay-{site.datacenter}-{index}" for index in range(count)]
        values["hub"]["relayCode"] = code("relay-code", site.datacenter, hosts)
    return values


def _address(cluster: Cluster, name: str) -> str:
    """Returns the address at which other clusters reach a Service; empty if it has none yet."""
    service = cluster.call("GET", f"services/{name}")
    if service["spec"].get("type") != "LoadBalancer":
        return str(service["spec"].get("clusterIP", ""))
    [first, *_] = service.get("status", {}).get("loadBalancer", {}).get("ingress") or [{}]
    return str(first.get("hostname") or first.get("ip", ""))


def supply_standby(hub: Release, site: Release, waiter: Waiter) -> None:
    """Copies the Secrets that a standby outside the hub needs, unless it has them."""
    own = hub.installed()
    if own["tls"]["mode"] != "auto" or own["standby"]["datacenter"] != site.datacenter:
        return
    names = [own["existingSecret"] or "synchronizer", "authority", "synchronizer-2-tls"]
    names += ["operator-tls"]  # The commands need it most when the hub is lost.
    names += ["synchronizer-2-shard-tls"] * (own["synchronizer"]["shards"] > 1)
    for name in (name for name in names if not site.cluster.secret(name)):
        waiter.until(partial(hub.cluster.secret, name), f"Secret {name} in {hub.cluster.where}")
        data = hub.cluster.call("GET", f"secrets/{name}")["data"]
        site.cluster.call("POST", "secrets", {"metadata": {"name": name}, "data": data})

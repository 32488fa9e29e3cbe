"""``diloco up``: installs or upgrades the chart in every cluster of a project.

An upgrade has two phases. In the *trial*, a release gets the new values together with its old ones
as ``previous``, so that the chart changes only its first learner. Releases take turns, so at most
one learner is away. The hub is first although it may have no learner, because its chart refuses
settings that a running fleet cannot take. If a trial fails, all releases return to their old
values. Otherwise all get the new values alone.

This machine stores nothing. After an interrupted trial, ``previous`` still has the old values.
"""

import math
import shlex
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
from cryptography.hazmat.primitives.hashes import SHA256

from decoupled_diloco.config.flags import SECONDS
from decoupled_diloco.errors import DilocoError, UsageError
from decoupled_diloco.security.certificates import KeyPair, load_certificate
from decoupled_diloco.security.codes import new_code, parse_code
from diloco_fleet.admin.kubernetes.cluster import NAMESPACE, Cluster, Object
from diloco_fleet.admin.kubernetes.project import FILE, Release, open_releases
from diloco_fleet.admin.kubernetes.waiting import Waiter, first_job, is_training

_SERVICES: Final = ("synchronizer-0", "synchronizer-1")
_PORT: Final = 50051


def project_options[F: Callable[..., Any]](function: F) -> F:
    """Adds the options that `diloco up` and `diloco down` share."""
    file = click.option(
        "--file", type=click.Path(path_type=Path), default=FILE,
        help="the project's clusters, as `diloco init` writes them",
    )  # fmt: skip
    timeout = click.option(
        "--timeout", type=SECONDS, default=1200.0,
        help="seconds to wait for each address, first step or stop",
    )  # fmt: skip
    return file(timeout(function))


@click.command()
@project_options
def command(file: Path, timeout: float) -> None:
    """Install or upgrade the run in every cluster of a project.

    Needs helm and kubectl. Datacenters get the hub's addresses, and a code with which they join it.
    An upgrade first tries one learner of each datacenter, in turn. If that takes no step, every
    cluster returns to its old values. The command ends once each datacenter has trained a step.
    """
    waiter = Waiter(timeout, click.echo)
    with ExitStack() as stack:
        releases = open_releases(file, stack)
        hub = releases[0]
        for name in hub.added.get("datacenters", {}).keys() - {x.datacenter for x in releases}:
            click.echo(f"warning: {file} has no cluster for datacenter {name}", err=True)
        jobs = {release: first_job(release.cluster) for release in releases}
        _try_upgrade(releases, waiter)
        for release in releases:
            click.echo(f"{release}: installing")
            for warning in _apply(release, hub, waiter):
                click.echo(warning, err=True)
        for release in releases:
            if job := first_job(release.cluster):
                outcome = waiter.until_first_step(release.cluster, job, hub.cluster)
                note = ", unchanged; a rebuilt image needs a new tag" * (job == jobs[release])
                click.echo(f"{release}: {outcome}{note}")
    click.echo(_next_steps(releases))


def _apply(release: Release, hub: Release, waiter: Waiter, **values: object) -> list[str]:
    if release is hub:
        warnings = hub.apply(**values)
        if hub.value("caretaker.enabled") is not False:
            waiter.until_caretaker(hub.cluster)
    else:
        warnings = release.apply(**_joining_values(hub, release, waiter), **values)
        _supply_standby(hub, release, waiter)
    return warnings


def _try_upgrade(releases: Sequence[Release], waiter: Waiter) -> None:
    """Runs the trial wherever learners train. Elsewhere it would only keep values that fail."""
    hub = releases[0]
    training = [x for x in releases if is_training(x.cluster)]
    if not training:
        return
    running = {x: old for x in dict.fromkeys([hub, *training]) if (old := _running_values(x))}
    if hub not in running:
        return  # No learner could step.
    tried = []
    try:
        for release, old in running.items():
            click.echo(f"{release}: trying the new values")
            # An unchanged learner needs no trial, unless an earlier one was interrupted.
            before = "" if release.installed().get("previous") else first_job(release.cluster)
            tried.append(release)
            _apply(release, hub, waiter, previous=old)
            if (job := first_job(release.cluster)) not in {before, ""}:
                waiter.until_first_step(release.cluster, job, hub.cluster)
    except DilocoError, KeyboardInterrupt:
        for release in reversed(tried):
            try:
                release.restore(running[release])
                click.echo(f"{release}: has its old values again", err=True)
            except DilocoError as error:
                click.echo(f"{release}: cannot go back: {error.message}", err=True)
        raise


def _running_values(release: Release) -> Object:
    """Returns the values of a release's learners; empty if there are none to protect.

    A fleet cannot mix TLS modes, so a change of the mode has no trial.
    """
    values = release.installed()
    values = (values.get("previous") or values) if not values.get("stop") else {}
    is_same_mode = values and values["tls"]["mode"] == (release.value("tls.mode") or "auto")
    return {key: x for key, x in values.items() if key != "previous"} if is_same_mode else {}


def _next_steps(releases: Sequence[Release]) -> str:
    hub = releases[0].cluster
    own = ["--namespace", hub.namespace] if hub.namespace != NAMESPACE else []
    commands = [["status", "--context", hub.context, *own]]
    # An experiment has one namespace.
    if all(x.cluster.namespace == hub.namespace for x in releases):
        contexts = [word for x in releases for word in ("--context", x.cluster.context)]
        chaos = ["chaos", "run", "leader-kill", "learner-kill", "--short"]
        commands.append([*chaos, "--injector", "kubernetes", *contexts, *own])
    return "\n  diloco ".join(("\nNow try:", *map(shlex.join, commands)))


def _joining_values(hub: Release, site: Release, waiter: Waiter) -> Object:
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


def _supply_standby(hub: Release, site: Release, waiter: Waiter) -> None:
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

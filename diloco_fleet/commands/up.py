"""``diloco up``: installs or upgrades the chart in every cluster of a project.

An upgrade has two phases. In the *trial*, a release gets the new values together with its old ones
as ``previous``, so that the chart changes only its first learner. Releases take turns, so at most
one learner is away. The hub is first although it may have no learner, because its chart refuses
settings that a running fleet cannot take. If a trial fails, all releases return to their old
values. Otherwise all get the new values alone.

This machine stores nothing. After an interrupted trial, ``previous`` still has the old values.
"""

import shlex
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click

from decoupled_diloco.config.flags import SECONDS
from decoupled_diloco.errors import DilocoError
from diloco_fleet.admin.kubernetes.cluster import NAMESPACE, Object
from diloco_fleet.admin.kubernetes.joining import joining_values, supply_standby
from diloco_fleet.admin.kubernetes.project import FILE, Release, open_releases
from diloco_fleet.admin.kubernetes.waiting import Waiter, first_job, is_training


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
        warnings = release.apply(**joining_values(hub, release, waiter), **values)
        supply_standby(hub, release, waiter)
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

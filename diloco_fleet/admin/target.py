"""Finds the fleet that a command's options select: on this machine, by address or in a cluster."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import click

from decoupled_diloco.config.flags import ADDRESSES
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.security.authority import OPERATOR_ADDRESS, tls_settings
from decoupled_diloco.security.credentials import Security
from diloco_fleet.admin import compose
from diloco_fleet.admin.kubernetes.cluster import NAMESPACE
from diloco_fleet.admin.kubernetes.hub import copy_operator, forward_synchronizers
from diloco_fleet.admin.security_options import or_operator, security_of, security_options
from diloco_fleet.run_files import RUNS_FOLDER, RunFiles, find_run, read_fleet

F = TypeVar("F", bound=Callable[..., Any])


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """A fleet, and how to reach it.

    Attributes:
        address: comma-separated host:port of the synchronizers.
        security: how connections to them are protected.
        files: the run directory, for a fleet of ``diloco run``.
        pods: the synchronizers' pod names by forwarded address, for a fleet in a cluster.
    """

    address: str
    security: Security
    files: RunFiles | None = None
    pods: Mapping[str, str] = field(default_factory=dict)

    def named(self, text: str) -> str:
        """Replaces forwarded addresses, which mean nothing to the user, with pod names."""
        return re.sub(r"[\d.]+:\d+", lambda found: self.pods.get(found[0], found[0]), text)


def target_options(command: F) -> F:
    """Adds the options that select a fleet by its run directory or address."""
    run_dir = click.option(
        "--run-dir",
        type=click.Path(path_type=Path),
        help="run directory, or a hub's store [default: the newest running fleet in runs/, or else "
        "store/, or the Compose project of this folder]",
    )
    address = click.option(
        "--address",
        type=ADDRESSES,
        help="comma-separated host:port of the synchronizers, instead of --run-dir",
    )
    return run_dir(address(command))


def cluster_options(command: F) -> F:
    """Adds the options that select a fleet on Kubernetes."""
    context = click.option(
        "--context",
        multiple=True,
        help="kubeconfig context of the hub; repeat it for a standby in another cluster",
    )
    namespace = click.option(
        "--namespace",
        help=f"Kubernetes namespace of the fleet; alone, it uses the current context [default: "
        f"{NAMESPACE}]",
    )
    return context(namespace(command))


def fleet_options(command: F) -> F:
    """Adds all options that select a fleet and secure the connection to it."""
    return target_options(cluster_options(security_options(command)))


def cluster_flag(flags: Mapping[str, Any]) -> str:
    """Returns the first of the `cluster_options` that is given; empty if none is."""
    return next((f"--{x}" for x in ("context", "namespace") if flags[x] not in (None, ())), "")


@contextmanager
def open_target(flags: Mapping[str, Any]) -> Iterator[Target]:
    """Yields the fleet that the options of `fleet_options` select.

    Raises:
        UsageError: as `fleet_address`, `security_of` and `open_in_cluster`.
    """
    address = flags["address"]
    _refuse_several(flags["run_dir"], address, cluster_flag(flags))
    if cluster_flag(flags):
        with open_in_cluster(flags) as target:
            yield target
        return
    if address is None and (listed := _own_hub(flags["run_dir"])):
        security = security_of({**flags, **tls_settings(listed.parent)}, is_run_dir=False)
        yield Target(address=listed.read_text(errors="replace"), security=security)
        return
    if containers := _in_compose(flags["run_dir"], address):
        fetch = partial(compose.copy_operator, next(iter(containers.values())))
        with or_operator(security_of(flags, is_run_dir=False), fetch) as security:
            yield Target(address=address or ",".join(containers), security=security)
        return
    security = security_of(flags, is_run_dir=address is None)
    if address is not None:
        yield Target(address=address, security=security)
    else:
        files = _find_files(flags["run_dir"])
        yield Target(address=read_fleet(files.fleet).address, security=security, files=files)


def _own_hub(run_dir: Path | None) -> Path | None:
    """Returns the operator's file of addresses, if the options mean the store of a hub."""
    if run_dir is None:
        with suppress(UsageError):
            run_dir = _find_files(None).root
    path = (run_dir or Path("store")) / OPERATOR_ADDRESS
    return path if os.access(path, os.R_OK) else None


def _in_compose(run_dir: Path | None, address: str | None) -> dict[str, str]:
    """Returns the synchronizers of this folder's Compose project, if the options mean those."""
    if address is not None:
        named = set(address.replace("localhost:", "127.0.0.1:").split(","))
        is_local = all(x.startswith("127.0.0.1:") for x in named)
        found = compose.synchronizers_of(compose.project_here()) if is_local else {}
        return found if named & found.keys() else {}
    try:
        _find_files(run_dir)
    except UsageError:
        return compose.synchronizers_of(compose.project_here())
    return {}


@contextmanager
def open_in_cluster(flags: Mapping[str, Any]) -> Iterator[Target]:
    """Yields the fleet that `cluster_options` select. Errors in the block get its pods' names.

    Raises:
        UsageError: as `security_of` and `forward_synchronizers`.
    """
    security = security_of(flags, is_run_dir=False)
    warn = partial(click.echo, err=True)
    namespace = flags["namespace"] or NAMESPACE
    with ExitStack() as stack:
        pods, hubs = forward_synchronizers(stack, namespace, flags["context"], warn)
        security = stack.enter_context(or_operator(security, partial(copy_operator, hubs, warn)))
        target = Target(address=",".join(pods), security=security, pods=pods)
        try:
            yield target
        except DilocoError as error:
            error.message = target.named(error.message)
            error.args = tuple(map(target.named, error.args))
            raise


def fleet_address(run_dir: Path | None, address: str | None) -> str:
    """Returns the comma-separated synchronizer addresses that `target_options` select.

    Raises:
        UsageError: CONFIG_CONFLICT where both are given, RUN_NOT_FOUND where no fleet is found.
    """
    _refuse_several(run_dir, address)
    return address or read_fleet(_find_files(run_dir).fleet).address


def _refuse_several(run_dir: Path | None, address: str | None, cluster: str = "") -> None:
    given = [x for x in (run_dir and "--run-dir", address and "--address", cluster) if x]
    if len(given) > 1:
        raise UsageError(Reason.CONFIG_CONFLICT, f"give {given[0]} or {given[1]}, not both")


def _find_files(run_dir: Path | None) -> RunFiles:
    return RunFiles(run_dir) if run_dir else find_run(RUNS_FOLDER, running=True)

"""Finds the run that a command names, and the credentials with which to reach it."""

import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import (
    AbstractContextManager,
    ExitStack,
    closing,
    contextmanager,
    nullcontext,
    suppress,
)
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import click

from decoupled_diloco import presence
from decoupled_diloco.config import spellings
from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.config.flags import ADDRESSES
from decoupled_diloco.config.loading import click_options, load_settings, variables_for
from decoupled_diloco.errors import DilocoError, Reason, UsageError, conflict, invalid
from decoupled_diloco.security.authority import OPERATOR_ADDRESS, tls_settings
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.security.settings import SecuritySettings
from decoupled_diloco.values.urls import Url, is_url
from diloco_fleet.admin import compose
from diloco_fleet.admin.kubernetes.cluster import (
    FLEET,
    NAMESPACE,
    ROLE,
    Cluster,
    grpc_port,
    name_of,
    open_cluster,
)
from diloco_fleet.admin.kubernetes.kubectl import Forward
from diloco_fleet.admin.status import StatusClient
from diloco_fleet.run_files import (
    RUNS_FOLDER,
    RunFiles,
    find_run,
    folder_of,
    is_running,
    read_fleet,
)

_STORE: Final = Path("store")

security_options = click_options(SecuritySettings)
"""Adds ``--tls-cert`` and the other `SecuritySettings` options to a command."""

_SECURITY_NAMES: Final = tuple(setting.name for setting in settings_of(SecuritySettings))

_RIGHTS: Final = ("list pods", "get pods", "create pods/portforward")
_OPERATOR: Final = "operator-tls"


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

    def connect(self) -> StatusClient:
        """Returns a client of the synchronizers, which the caller closes."""
        return StatusClient(self.address, self.security)


@dataclass(frozen=True, slots=True)
class Clusters:
    """The kubeconfig contexts of a fleet, or none for the current one, and its namespace."""

    contexts: tuple[str, ...]
    namespace: str


Place = Path | Url | Clusters | str
"""Where a run is. A string is the comma-separated host:port of its synchronizers."""

RUN_HELP: Final = (
    "RUN is the name of a run in runs/, a folder, the host:port of its synchronizers, or a "
    "kubeconfig context. Commas separate the addresses or contexts of one run."
)


namespace_option = click.option(
    "--namespace",
    help=f"Kubernetes namespace of the fleet; alone, it uses the current context [default: "
    f"{NAMESPACE}]",
)


def arguments_for(place: Place) -> list[str]:
    """Returns the arguments that name a place in a command."""
    if not isinstance(place, Clusters):
        return [str(place)]
    return [*(f"--context={x}" for x in place.contexts), f"--namespace={place.namespace}"]


def fleet_flags[F: Callable[..., Any]](command: F) -> F:
    """Adds the options that say what kind of name a run has, and that secure the connection."""
    options = (
        click.option("--run-dir", type=click.Path(path_type=Path), help="RUN as a folder"),
        click.option("--address", type=ADDRESSES, help="RUN as addresses"),
        click.option("--context", multiple=True, help="RUN as a context; may be repeated"),
        namespace_option,
        security_options,
    )
    for option in reversed(options):
        command = option(command)
    return command


def fleet_options[F: Callable[..., Any]](command: F) -> F:
    """Adds the argument RUN and the `fleet_flags`."""
    return click.argument("run", required=False)(fleet_flags(command))


def named_place(flags: Mapping[str, Any]) -> Place | None:
    """Returns the place that RUN or one of the `fleet_flags` names, if any does.

    Raises:
        UsageError: CONFIG_CONFLICT for several; RUN_NOT_FOUND or CONFIG_INVALID for RUN.
    """
    run = flags.get("run")
    namespace = flags.get("namespace")
    contexts = flags.get("context") or ()
    in_cluster = Clusters(contexts, namespace or NAMESPACE)
    places: dict[str, Place | None] = {
        "RUN": run,
        "--run-dir": flags.get("run_dir"),
        "--address": flags.get("address"),
        "--context": in_cluster if contexts else None,
    }
    given = [name for name, place in places.items() if place is not None]
    if len(given) > 1:
        raise conflict(f"give {given[0]} or {given[1]}, not both")
    if not given:
        return in_cluster if namespace else None
    place = places[given[0]] if run is None else _place_of(run, in_cluster.namespace)
    if namespace and not isinstance(place, Clusters):
        raise conflict(f"give {given[0]} or --namespace, not both")
    return place


def _place_of(run: str, namespace: str) -> Place:
    if is_url(run):
        return Url(run)
    if run and os.path.exists(folder := folder_of(run)):
        return folder
    if ":" in run and "/" not in run:
        return spellings.addresses(run)
    # Only the kubeconfig is read, so a mistyped name contacts no cluster.
    known = compose.output_of("kubectl", "config", "get-contexts", "--output=name").splitlines()
    if set(contexts := tuple(run.split(","))) <= set(known):
        return Clusters(contexts, namespace)
    if "/" in run:  # The command says what it expects there.
        return Path(run)
    raise UsageError(
        Reason.RUN_NOT_FOUND,
        f"there is no run in {run} or {RUNS_FOLDER / run}, and the kubeconfig has no such "
        "context; give a run's name, its folder, its host:port or its context",
    )


def find_place(flags: Mapping[str, Any], *, may_be_stopped: bool = False) -> Place:
    """Returns the `named_place`, or else that of the working directory's run.

    That is the newest running fleet in runs/, a hub's store/, the Compose project, or lastly the
    newest run in runs/ if it ``may_be_stopped``.

    Raises:
        UsageError: as `named_place`; RUN_NOT_FOUND.
    """
    if (named := named_place(flags)) is not None:
        return named
    with suppress(UsageError):
        return find_run(RUNS_FOLDER, running=True).root
    if os.access(_STORE / OPERATOR_ADDRESS, os.R_OK):
        return _STORE
    containers = compose.synchronizers_of(compose.project_here())
    return ",".join(containers) or find_run(RUNS_FOLDER, running=not may_be_stopped).root


@contextmanager
def open_target(flags: Mapping[str, Any], place: Place | None = None) -> Iterator[Target]:
    """Yields the running fleet at a place, by default that of `find_place`.

    Raises:
        UsageError: as `find_place`, `security_of` and `_open_in_clusters`.
        DilocoError: UNAVAILABLE for a run directory whose fleet has ended.
    """
    match place or find_place(flags):
        case Url() as url:
            raise invalid(f"{url} is no running fleet; give its address")
        case Clusters() as clusters:
            with _open_in_clusters(clusters, security_of(flags, is_run_dir=False)) as target:
                yield target
        case str(address):
            with _secure(address, security_of(flags, is_run_dir=False)) as security:
                yield Target(address=address, security=security)
        case Path() as store if os.access(listed := store / OPERATOR_ADDRESS, os.R_OK):
            security = security_of({**flags, **tls_settings(listed.parent)}, is_run_dir=False)
            yield Target(address=listed.read_text(errors="replace"), security=security)
        case Path() as root:
            security = security_of(flags, is_run_dir=True)
            files = RunFiles(root)
            fleet = read_fleet(files.fleet)
            if fleet.state == "ended" and not is_running(files):  # Its ports may be another's now.
                why = f"the fleet at {fleet.address} has ended; `diloco run --resume` continues it"
                raise DilocoError(Reason.UNAVAILABLE, why)
            yield Target(address=fleet.address, security=security, files=files)


def security_of(flags: Mapping[str, Any], *, is_run_dir: bool) -> Security:
    """Returns how a command's connections are protected.

    Args:
        flags: parameters of the command line by name.
        is_run_dir: whether the fleet was found through a local run directory. Such a fleet uses
            plaintext on loopback, so the environment is ignored.

    Raises:
        UsageError: CONFIG_CONFLICT, CONFIG_INVALID.
    """
    if is_run_dir:
        if given := [x for x in _SECURITY_NAMES if flags.get(x) is not None and x != "insecure"]:
            raise conflict(
                f"{given[0]} is given without an address: fleets of `diloco run` use plaintext "
                "within this machine; give --address"
            )
        return PLAINTEXT
    environ = variables_for(SecuritySettings, os.environ)
    return load_settings(SecuritySettings, flags=flags, environ=environ).value.security()


@contextmanager
def or_operator(given: Security, fetch: Callable[[Path], None]) -> Iterator[Security]:
    """Yields the security that the user has chosen, or else the fleet's own operator's.

    Args:
        given: from `security_of`.
        fetch: puts tls.crt, tls.key and ca.crt into a private folder, if the fleet has them.
    """
    if given.is_tls or given.insecure:
        yield given
        return
    with TemporaryDirectory(prefix="diloco-operator-") as name:
        fetch(Path(name))
        cert, key, ca = tls_settings(Path(name)).values()
        yield Security(cert=cert, key=key, ca=ca) if presence.exists(key) else given


def _secure(address: str, given: Security) -> AbstractContextManager[Security]:
    """Adds the operator's certificate if the address is that of this folder's Compose project."""
    named = set(address.replace("localhost:", "127.0.0.1:").split(","))
    is_local = all(x.startswith("127.0.0.1:") for x in named)
    containers = compose.synchronizers_of(compose.project_here()) if is_local else {}
    if not named & containers.keys():
        return nullcontext(given)
    return or_operator(given, partial(compose.copy_operator, next(iter(containers.values()))))


@contextmanager
def _open_in_clusters(clusters: Clusters, security: Security) -> Iterator[Target]:
    """Forwards a port to each synchronizer. Errors in the block get the names of their pods.

    A cluster that fails is left out if another one has a synchronizer, which may be the leader.

    Raises:
        UsageError: ENGINE_UNAVAILABLE or PERMISSION_DENIED from a cluster, or else RUN_NOT_FOUND.
    """
    warn = partial(click.echo, err=True)
    forwards: dict[Forward, str] = {}
    hubs = []
    failures = []
    with ExitStack() as stack:
        for context in dict.fromkeys(clusters.contexts) or [""]:
            try:
                cluster = stack.enter_context(closing(open_cluster(clusters.namespace, context)))
                ports = _synchronizer_ports(cluster)
            except DilocoError as error:
                failures.append(error)
                continue
            hubs += [cluster] if ports else []
            for pod, port in ports.items():
                forwards[stack.enter_context(Forward(cluster, pod, port))] = pod
        if not forwards:
            names = " or ".join(clusters.contexts)
            where = f"context {names}" if names else "the current context"
            remedy = "give the hub's --context and the fleet's --namespace"
            why = f"namespace {clusters.namespace} of {where} has no synchronizer; {remedy}"
            raise failures[0] if failures else UsageError(Reason.RUN_NOT_FOUND, why)
        # A refused port forward would look like a synchronizer that does not answer.
        refusals = [
            f"{pod} cannot be reached: {why}" for x, pod in forwards.items() if (why := x.wait())
        ]
        if len(refusals) == len(forwards):
            raise UsageError(Reason.ENGINE_UNAVAILABLE, refusals[0])
        for text in (*(f"a cluster is left out: {x.message}" for x in failures), *refusals):
            warn(text)
        pods = {forward.address: pod for forward, pod in forwards.items()}
        security = stack.enter_context(or_operator(security, partial(copy_operator, hubs, warn)))
        target = Target(address=",".join(pods), security=security, pods=pods)
        try:
            yield target
        except DilocoError as error:
            error.message = target.named(error.message)
            error.args = tuple(map(target.named, error.args))
            raise


def copy_operator(clusters: Iterable[Cluster], warn: Callable[[str], None], folder: Path) -> None:
    """Writes the operator's TLS files from the first cluster whose release has them."""
    for cluster in clusters:
        try:
            files = cluster.secret(_OPERATOR)
        except DilocoError as error:
            warn(f"{error.message}; if the fleet uses TLS, give --tls-cert, --tls-key and --tls-ca")
            continue
        if "tls.key" in files:
            for name in files.keys() & {"tls.crt", "tls.key", "ca.crt"}:
                (folder / name).write_bytes(files[name])
            return


def _synchronizer_ports(cluster: Cluster) -> dict[str, int]:
    if why := cluster.refusal(_RIGHTS, "ask for it, or give the synchronizers' --address"):
        raise UsageError(Reason.PERMISSION_DENIED, why)
    return {name_of(pod): grpc_port(pod) for pod in cluster.pods(f"{FLEET},{ROLE}=synchronizer")}

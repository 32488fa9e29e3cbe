"""The releases of the chart that clusters.yaml describes, and the calls of helm on each."""

import json
import re
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec
import yaml

from decoupled_diloco import presence
from decoupled_diloco.config.tables import merged
from decoupled_diloco.config.text_files import read_text
from decoupled_diloco.errors import Reason, UsageError, conflict, invalid
from diloco_fleet.admin.kubernetes.cluster import NAMESPACE, Cluster, Object, open_cluster

FILE: Final = Path("clusters.yaml")
_LEARNERS: Final = 2
"""The chart's default."""


@dataclass(eq=False)
class Release:
    """A release, which need not be installed yet.

    Its methods raise UsageError: ENGINE_UNAVAILABLE without helm, or CONFIG_INVALID with helm's
    message, which includes the chart's own errors.

    Attributes:
        cluster: its namespace.
        name: Helm's name for it.
        chart: the chart's folder.
        files: the user's values files.
        stated: their merged content.
        datacenter: its name; empty for the hub, or for a whole fleet in one cluster.
        added: the values that follow from the project and from the hub. They outrank the files.
    """

    cluster: Cluster
    name: str
    chart: Path
    files: Sequence[Path]
    stated: Object
    datacenter: str = ""
    added: Object = field(default_factory=dict, repr=False)

    def __str__(self) -> str:
        return self.datacenter or "hub"

    def value(self, path: str) -> Any:  # noqa: ANN401 - any of the chart's values
        """Returns what the files state for a path such as ``tls.mode``; None if they do not."""
        section, _, key = path.partition(".")
        found = self.stated.get(section)
        return found.get(key) if isinstance(found, dict) else None

    def installed(self) -> Object:
        """Returns all values of the installed release, defaults included; empty without one."""
        try:
            answer = self._helm("get", "values", self.name, "--all", "--output=json")
            return dict(json.loads(answer))
        except UsageError as error:
            if "release: not found" in error.message:
                return {}
            raise

    def apply(self, **values: object) -> list[str]:
        """Installs or upgrades to the project's values, and returns the chart's warnings."""
        flags = ["--install", "--reset-values", *(f"--values={file}" for file in self.files)]
        # Helm fails without this right, even if the namespace exists.
        if self.cluster.may("create namespaces"):
            flags.append("--create-namespace")
        return re.findall(r"(?m)^WARNING.*(?:\n.+)*", self._upgrade(flags, self.added | values))

    def restore(self, values: Mapping[str, Any]) -> None:
        """Returns to values from `installed`."""
        self._upgrade(["--reset-values"], values)

    def change(self, **values: object) -> None:
        """Changes some values of the installed release, whatever the project's files say now."""
        self._upgrade(["--reuse-values"], values)

    def _upgrade(self, flags: Sequence[str], values: Mapping[str, Any]) -> str:
        # Arguments would show a code to every account of this machine.
        arguments = ("upgrade", self.name, str(self.chart), *flags, "--values=-")
        return self._helm(*arguments, "--cleanup-on-fail", given=json.dumps(values))

    def _helm(self, *arguments: str, given: str = "") -> str:
        where = (f"--kube-context={self.cluster.context}", f"--namespace={self.cluster.namespace}")
        command = ("helm", *arguments, *where)
        try:
            done = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
        except FileNotFoundError:
            raise UsageError(Reason.ENGINE_UNAVAILABLE, "helm is missing; install it") from None
        if done.returncode:
            raise invalid(f"helm failed for {self}: {done.stderr}")
        return done.stdout


class _Place(msgspec.Struct, forbid_unknown_fields=True):
    context: str
    namespace: str = NAMESPACE
    values: list[str] = []


class _Project(msgspec.Struct, forbid_unknown_fields=True):
    chart: str
    values: list[str]
    hub: _Place
    datacenters: dict[str, _Place] | None = None
    release: str = "run"


def open_releases(file: Path, stack: ExitStack) -> list[Release]:
    """Returns the project's releases, the hub's first, once every cluster has answered.

    Args:
        file: clusters.yaml. Paths in it are relative to its folder.
        stack: closes the clusters.

    Raises:
        UsageError: CONFIG_INVALID or CONFIG_CONFLICT for the files, ENGINE_UNAVAILABLE.
    """
    try:
        project = msgspec.convert(_read(file), _Project)
    except msgspec.ValidationError as error:
        raise invalid(f"{file}: {error}") from None
    places = [("", project.hub), *(project.datacenters or {}).items()]
    if not all(place.context for _, place in places):
        raise invalid(f"{file} lacks a context; fill in one of `kubectl config get-contexts`")
    if len({(x.context, x.namespace) for _, x in places}) < len(places):
        raise conflict(
            f"{file} names one context twice; give each of those releases its own namespace"
        )
    releases = []
    for name, place in places:
        files = [file.parent / path for path in (*project.values, *place.values)]
        stated: Object = {}
        for path in files:
            stated = merged(stated, _read(path))  # as Helm combines its files
        cluster = stack.enter_context(closing(open_cluster(place.namespace, place.context)))
        chart = (file.parent / project.chart).absolute()
        releases.append(Release(cluster, project.release, chart, files, stated, datacenter=name))
    _give_roles(releases)
    return releases


def _give_roles(releases: list[Release]) -> None:
    """Without ``datacenters`` in the values, each datacenter has its own value of ``learners``."""
    hub, *sites = releases
    counts = hub.stated.get("datacenters") or {}
    if counts:
        hub.added = {"role": "hub", "datacenters": counts}
    elif sites:
        counts = {x.datacenter: x.stated.get("learners", _LEARNERS) for x in sites}
        # The chart would refuse a shared value that every datacenter has replaced.
        hub.added = {"role": "hub", "datacenters": counts, "learners": _LEARNERS}
    for site in sites:
        if site.datacenter not in counts:
            raise conflict(
                f"`datacenters` in the values lacks {site.datacenter}; add its number of learners"
            )
        site.added = {"role": "datacenter", "datacenter": site.datacenter, "datacenters": counts}


def _read(path: Path) -> Object:
    try:
        content = yaml.safe_load(read_text(path)) or {}
    except (ValueError, yaml.YAMLError) as error:
        advice = "" if presence.exists(path) else "; `diloco init` writes a project"
        raise invalid(f"{path} cannot be read: {error}{advice}") from None
    if not isinstance(content, dict):
        raise invalid(f"{path} must consist of lines such as `key: value`")
    return content

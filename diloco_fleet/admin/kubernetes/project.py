"""Reads clusters.yaml, which says where `diloco up` installs the chart, and with which values."""

from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

import msgspec
import yaml

from decoupled_diloco import presence
from decoupled_diloco.config.tables import merged
from decoupled_diloco.config.text_files import read_text
from decoupled_diloco.errors import Reason, UsageError
from diloco_fleet.admin.kubernetes.cluster import NAMESPACE, Object, open_cluster
from diloco_fleet.admin.kubernetes.release import Release

FILE: Final = Path("clusters.yaml")
_LEARNERS: Final = 2
"""The chart's default."""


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
        raise UsageError(Reason.CONFIG_INVALID, f"{file}: {error}") from None
    places = [("", project.hub), *(project.datacenters or {}).items()]
    if not all(place.context for _, place in places):
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"{file} lacks a context; fill in one of `kubectl config get-contexts`",
        )
    if len({(x.context, x.namespace) for _, x in places}) < len(places):
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"{file} names one context twice; give each of those releases its own namespace",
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
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"`datacenters` in the values lacks {site.datacenter}; add its number of learners",
            )
        site.added = {"role": "datacenter", "datacenter": site.datacenter, "datacenters": counts}


def _read(path: Path) -> Object:
    try:
        content = yaml.safe_load(read_text(path)) or {}
    except (ValueError, yaml.YAMLError) as error:
        advice = "" if presence.exists(path) else "; `diloco init` writes a project"
        raise UsageError(Reason.CONFIG_INVALID, f"{path} cannot be read: {error}{advice}") from None
    if not isinstance(content, dict):
        raise UsageError(
            Reason.CONFIG_INVALID, f"{path} must consist of lines such as `key: value`"
        )
    return content

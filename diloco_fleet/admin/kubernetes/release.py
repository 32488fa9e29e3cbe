"""One release of the chart, and the calls of helm that read and change it."""

import json
import re
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from decoupled_diloco.errors import Reason, UsageError
from diloco_fleet.admin.kubernetes.cluster import Cluster, Object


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
            return dict(
                json.loads(self._helm("get", "values", self.name, "--all", "--output=json"))
            )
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
            raise UsageError(Reason.CONFIG_INVALID, f"helm failed for {self}: {done.stderr}")
        return done.stdout

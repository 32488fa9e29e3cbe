"""Maps the containers of a Compose fleet to scenario names, and reads their metrics."""

from __future__ import annotations

import io
import math
import tarfile
from collections import Counter
from collections.abc import Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.rpc.channel import Address
from decoupled_diloco.telemetry.segments import split_name
from diloco_fleet.chaos.naming import Slot, name_slots, parse_named
from diloco_fleet.chaos.targets import is_learner
from diloco_fleet.report.records import RunMetrics
from diloco_fleet.run_files import is_synchronizer

if TYPE_CHECKING:
    from docker.client import DockerClient
    from docker.models.containers import Container

_PROJECT: Final = "com.docker.compose.project"
_SERVICE: Final = "com.docker.compose.service"
_NUMBER: Final = "com.docker.compose.container-number"
_ONE_OFF: Final = "com.docker.compose.oneoff"
_ROLE: Final = "org.decoupled-diloco.role"
_SHARD_OF: Final = "org.decoupled-diloco.shard-of"
_EVERYWHERE: Final = MappingProxyType({"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"})
_MAX_BYTES: Final = 1 << 30


class ComposedFleet:
    """The containers of a Compose fleet.

    Learners and synchronizers are numbered by service and replica number, regardless of their ids
    in the run. A recreated container keeps its name.

    Raises:
        UsageError: TARGET_NOT_FOUND if the engine has no such fleet.
    """

    def __init__(self, client: DockerClient, project: str) -> None:
        self._client = client
        self.project = project
        found = call_engine(self._list, project)
        self._slots = name_slots(found)
        self._containers: dict[str, Container] = {}
        self._there: set[str] = set()
        self._id_of: dict[str, str] = {}
        self._restarts: Counter[str] = Counter()
        self._take(found)
        if not any(map(is_learner, self._slots)):
            raise UsageError(
                Reason.TARGET_NOT_FOUND,
                f"the engine has no learner of project {project}; start the fleet with `docker "
                "compose up`, or name it with --project",
            )

    def refresh(self) -> None:
        """Reloads the list of containers.

        Raises:
            DilocoError: ENGINE_UNAVAILABLE.
        """
        self._take(call_engine(self._list, self.project))

    def _list(self) -> dict[Slot, Container]:
        found = self._client.containers.list(
            all=True, filters={"label": f"{_PROJECT}={self.project}"}, ignore_removed=True
        )
        lasting = [x for x in found if x.labels.get(_ONE_OFF) != "True"]
        # Two containers exist briefly while one is recreated. Use the newer one.
        lasting.sort(key=lambda container: str(container.attrs.get("Created", "")))
        return {_slot(container): container for container in lasting}

    def _take(self, found: Mapping[Slot, Container]) -> None:
        here = {name: found[slot] for name, slot in self._slots.items() if slot in found}
        self._there = set(here)
        for name, container in here.items():
            before = self._containers.get(name)
            if before is not None and before.id != container.id:
                # A recreated container counts restarts from 0 and may have a new learner id.
                self._restarts[name] += _num_restarts(before)
                self._id_of.pop(name, None)
        self._containers |= here

    def names(self) -> frozenset[str]:
        """Returns the names of all processes."""
        return frozenset(self._slots)

    def container(self, name: str) -> Container:
        """Returns the current container for a name.

        Raises:
            DilocoError: TARGET_NOT_FOUND if there is none.
        """
        if not exists(self._containers[name]):
            self.refresh()
            if name not in self._there:
                raise DilocoError(Reason.TARGET_NOT_FOUND, f"the container of {name} is gone")
        return self._containers[name]

    def there(self) -> frozenset[str]:
        """Returns the names that have a container now, running or not."""
        self.refresh()
        return frozenset(self._there)

    def running(self) -> list[str]:
        """Returns the names that were running or frozen at the last `refresh`."""
        return [name for name in self._there if pid_of(self._containers[name]) > 0]

    def restarts(self) -> dict[str, int]:
        """Returns the restarts per container at the last `refresh`."""
        return {
            name: self._restarts[name] + _num_restarts(container)
            for name, container in self._containers.items()
        }

    def pid(self, name: str) -> int:
        """Returns the host pid of a container's first process.

        Raises:
            DilocoError: TARGET_NOT_FOUND if the container is not running.
        """
        pid = pid_of(self.container(name))
        if pid <= 0:
            raise DilocoError(Reason.TARGET_NOT_FOUND, f"{name} is not running now")
        return pid

    def addresses(self) -> dict[str, str]:
        """Returns the synchronizers' published addresses.

        Raises:
            UsageError: TARGET_NOT_FOUND if a port is not published.
        """
        addresses = {}
        for name in filter(is_synchronizer, self._slots):
            container = self.container(name)
            ports = container.attrs["NetworkSettings"].get("Ports") or {}
            # It may publish its status page, too.
            port = setting(container, "address").rpartition(":")[2]
            bindings = ports.get(f"{port}/tcp") or [
                x for each in ports.values() for x in each or ()
            ]
            if not bindings:
                raise UsageError(
                    Reason.TARGET_NOT_FOUND,
                    f"{name} publishes no port, so it cannot be watched; publish its port "
                    "on 127.0.0.1, and check that it is running",
                )
            host = _EVERYWHERE.get(bindings[0]["HostIp"], bindings[0]["HostIp"])
            addresses[name] = str(Address(host, int(bindings[0]["HostPort"])))
        return addresses

    def learner_ids(self) -> dict[str, str]:
        """Returns scenario names by learner id, for learners that have an id."""
        for name, container in self._containers.items():
            if not is_learner(name) or name in self._id_of:
                continue
            learner_id = setting(container, "learner_id")
            path = setting(container, "learner_id_file")
            if not learner_id and path:
                learner_id = self._read(container, path).get(path.rpartition("/")[2], "").strip()
            if learner_id:
                self._id_of[name] = learner_id
        return {learner_id: name for name, learner_id in self._id_of.items()}

    def metrics(self) -> RunMetrics:
        """Returns the metrics with learners under their scenario names."""
        ids = self.learner_ids()
        texts: dict[str, str] = {}
        for container in self._containers.values():
            folder = setting(container, "run_dir")
            if folder and not texts:
                texts = _joined(self._read(container, f"{folder}/metrics"))
                # Read synchronizers last, so their journals hold every applied round.
                later = _joined(self._read(container, f"{folder}/metrics")).items()
                texts |= {name: text for name, text in later if is_synchronizer(_stem(name))}
        named = {_stem(name): text for name, text in texts.items() if _stem(name) != name}
        return parse_named(named, ids)

    def _read(self, container: Container, path: str) -> dict[str, str]:
        """Returns the container's files at a path, by name; empty if there are none."""
        try:
            content = call_engine(lambda: _archive(container, path), str(container.name))
        except DilocoError as error:
            if error.reason in {Reason.TARGET_NOT_FOUND, Reason.FAULT_IMPOSSIBLE}:
                return {}
            raise
        files = {}
        with tarfile.open(fileobj=io.BytesIO(content)) as archive:
            for member in archive.getmembers():
                file = archive.extractfile(member) if member.isfile() else None
                if file is not None:
                    name = member.name.rpartition("/")[2]
                    files[name] = file.read().decode("utf-8", errors="replace")
        return files


def _joined(files: dict[str, str]) -> dict[str, str]:
    """Puts the segments of each journal in front of it."""
    joined: dict[str, str] = {}
    for name in sorted(files, key=lambda name: split_name(name)[1] or math.inf):
        origin = split_name(name)[0]
        joined[origin] = joined.get(origin, "") + files[name]
    return joined


def _stem(name: str) -> str:
    return name.removesuffix(".jsonl")


def _archive(container: Container, path: str) -> bytes:
    content = bytearray()
    for chunk in container.get_archive(path)[0]:
        content += chunk
        if len(content) > _MAX_BYTES:
            raise DilocoError(Reason.OVERSIZED, f"{path} of {container.name} is too large to read")
    return bytes(content)


def exists(container: Container) -> bool:
    """Reloads a container's state. Returns False if the container is gone.

    Raises:
        DilocoError: ENGINE_UNAVAILABLE, or FAULT_IMPOSSIBLE with the engine's message.
    """
    try:
        call_engine(container.reload, str(container.name))
    except DilocoError as error:
        if error.reason is Reason.TARGET_NOT_FOUND:
            return False
        raise
    return True


def call_engine(work: Any, what: str) -> Any:  # noqa: ANN401 - whatever the engine answers
    """Calls the engine and translates its errors.

    Raises:
        DilocoError: TARGET_NOT_FOUND, ENGINE_UNAVAILABLE or FAULT_IMPOSSIBLE.
    """
    import requests
    from docker.errors import APIError, DockerException, NotFound

    try:
        return work()
    except NotFound as error:
        raise DilocoError(
            Reason.TARGET_NOT_FOUND, f"{what} is gone: {error.explanation}"
        ) from error
    except APIError as error:
        raise DilocoError(
            Reason.FAULT_IMPOSSIBLE, f"the engine rejected a call for {what}: {error.explanation}"
        ) from error
    except (DockerException, requests.RequestException) as error:
        raise DilocoError(
            Reason.ENGINE_UNAVAILABLE, f"the engine does not answer for {what}: {error}"
        ) from error


def _slot(container: Container) -> Slot:
    labels: Mapping[str, str] = container.labels
    number = labels.get(_NUMBER, "0")
    return Slot(
        role=labels.get(_ROLE, ""),
        service=labels.get(_SERVICE, ""),
        number=int(number) if number.isdigit() else 0,
        shard_of=labels.get(_SHARD_OF, ""),
    )


def pid_of(container: Container) -> int:
    """Returns the host pid of a container's first process; 0 unless it is running."""
    return int(container.attrs["State"]["Pid"])


def _num_restarts(container: Container) -> int:
    return int(container.attrs.get("RestartCount", 0))


def setting(container: Container, name: str) -> str:
    """Returns a setting from a container's flags or environment; empty if it is unset."""
    flag = f"--{name.replace('_', '-')}"
    words = [str(word) for word in container.attrs.get("Args") or ()]
    for index, word in enumerate(words):
        if word == flag and index + 1 < len(words):
            return words[index + 1]
        if word.startswith(f"{flag}="):
            return word.partition("=")[2]
    variable = f"DILOCO_{name.upper()}="
    environment = [str(word) for word in container.attrs["Config"].get("Env") or ()]
    found = [word.partition("=")[2] for word in environment if word.startswith(variable)]
    return found[-1] if found else ""

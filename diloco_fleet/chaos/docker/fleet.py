"""Maps the containers of a Compose fleet to scenario names, and reads their metrics."""

import io
import math
import tarfile
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

import requests
from docker.client import DockerClient
from docker.errors import APIError, DockerException, NotFound
from docker.models.containers import Container

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.rpc.channel import Address
from decoupled_diloco.telemetry.segments import split_name
from diloco_fleet.chaos.docker.links import LinkedContainer
from diloco_fleet.chaos.naming import Slot, name_slots, parse_named
from diloco_fleet.chaos.sample import ALL_ENDED, Sample
from diloco_fleet.chaos.targets import is_learner
from diloco_fleet.chaos.undo import impossible, not_found
from diloco_fleet.report.records import RunMetrics
from diloco_fleet.run_files import is_synchronizer

_PROJECT: Final = "com.docker.compose.project"
_SERVICE: Final = "com.docker.compose.service"
_NUMBER: Final = "com.docker.compose.container-number"
_ONE_OFF: Final = "com.docker.compose.oneoff"
_ROLE: Final = "org.decoupled-diloco.role"
_SHARD_OF: Final = "org.decoupled-diloco.shard-of"
_EVERYWHERE: Final = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}
_MAX_BYTES: Final = 1 << 30


class ComposedFleet:
    """The containers of a Compose fleet.

    Learners and synchronizers are numbered by service and replica number, regardless of their ids
    in the run. A recreated container keeps its name.

    Attributes:
        names: the names of all processes.
        present: those that had a container at the last `refresh`, running or not.

    Raises:
        UsageError: TARGET_NOT_FOUND if the engine has no such fleet.
    """

    def __init__(self, client: DockerClient, project: str) -> None:
        self.client = client
        self.project = project
        self._slots = name_slots(self._list())
        self.names = frozenset(self._slots)
        self.present: frozenset[str] = frozenset()
        self._containers: dict[str, Container] = {}
        self._id_of: dict[str, str] = {}
        self._restarts: Counter[str] = Counter()
        self.refresh()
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
        found = self._list()
        here = {name: found[slot] for name, slot in self._slots.items() if slot in found}
        self.present = frozenset(here)
        for name, container in here.items():
            before = self._containers.get(name)
            if before is not None and before.id != container.id:
                # A recreated container counts restarts from 0 and may have a new learner id.
                self._restarts[name] += _num_restarts(before)
                self._id_of.pop(name, None)
        self._containers |= here

    def _list(self) -> dict[Slot, Container]:
        filters: dict[str, Any] = {"label": f"{_PROJECT}={self.project}"}
        with engine_errors(self.project):
            found = self.client.containers.list(all=True, filters=filters, ignore_removed=True)
        lasting = [x for x in found if x.labels.get(_ONE_OFF) != "True"]
        # Two containers exist briefly while one is recreated. Use the newer one.
        lasting.sort(key=lambda container: str(container.attrs.get("Created", "")))
        return {_slot(container): container for container in lasting}

    def sample(self) -> Sample:
        """Returns the containers at the last `refresh`. A frozen one counts as running."""
        running = frozenset(name for name in self.present if pid_of(self._containers[name]) > 0)
        return Sample(
            at_s=time.monotonic(),
            running=running,
            restarts={x: self._restarts[x] + _num_restarts(y) for x, y in self._containers.items()},
            ended="" if any(map(is_learner, running)) else ALL_ENDED,
        )

    def container(self, name: str) -> Container:
        """Returns the current container for a name.

        Raises:
            DilocoError: TARGET_NOT_FOUND if there is none.
        """
        if not exists(self._containers[name]):
            self.refresh()
            if name not in self.present:
                raise not_found(f"the container of {name} is gone")
        return self._containers[name]

    def linked(self, name: str) -> LinkedContainer:
        """Returns a container as the host sees it.

        Raises:
            DilocoError: TARGET_NOT_FOUND if the container is not running.
        """
        container = self.container(name)
        if (pid := pid_of(container)) <= 0:
            raise not_found(f"{name} is not running now")
        ipv6 = any(x.get("GlobalIPv6Address") for x in networks_of(container).values())
        return LinkedContainer(name=name, container_id=str(container.id), pid=pid, ipv6=ipv6)

    def networks(self, names: Iterable[str]) -> list[tuple[str, dict[str, Any]]]:
        """Returns the items of `networks_of` for the names that have a container now."""
        self.refresh()
        present = map(self.container, self.present.intersection(names))
        return [item for container in present for item in networks_of(container).items()]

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
            published = [x for each in ports.values() for x in each or ()]
            bindings = ports.get(f"{port}/tcp") or published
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
                learner_id = _read(container, path).get(path.rpartition("/")[2], "").strip()
            if learner_id:
                self._id_of[name] = learner_id
        return {learner_id: name for name, learner_id in self._id_of.items()}

    def metrics(self) -> RunMetrics:
        """Returns the metrics with learners under their scenario names."""
        ids = self.learner_ids()
        for container in self._containers.values():
            folder = setting(container, "run_dir")
            if folder and (texts := _journals(container, folder)):
                # Read synchronizers last, so their journals hold every applied round.
                later = _journals(container, folder).items()
                texts |= {x: text for x, text in later if is_synchronizer(x)}
                return parse_named(texts, ids)
        return RunMetrics()


def _read(container: Container, path: str) -> dict[str, str]:
    """Returns the container's files at a path, by name; empty if there are none."""
    content = io.BytesIO()
    with engine_errors(container.name):
        try:
            for chunk in container.get_archive(path)[0]:
                content.write(chunk)
                if content.tell() > _MAX_BYTES:
                    why = f"{path} of {container.name} is too large to read"
                    raise DilocoError(Reason.OVERSIZED, why)
        except APIError:
            return {}
    content.seek(0)
    with tarfile.open(fileobj=content) as archive:
        return {
            member.name.rpartition("/")[2]: file.read().decode(errors="replace")
            for member in archive
            if member.isfile() and (file := archive.extractfile(member))
        }


def _journals(container: Container, folder: str) -> dict[str, str]:
    """Returns the journals of a run directory by writer, each with its segments in front of it."""
    files = _read(container, f"{folder}/metrics")
    joined: dict[str, str] = {}
    for name in sorted(files, key=lambda name: split_name(name)[1] or math.inf):
        if (journal := split_name(name)[0]).endswith(".jsonl"):
            writer = journal.removesuffix(".jsonl")
            joined[writer] = joined.get(writer, "") + files[name]
    return joined


def exists(container: Container) -> bool:
    """Reloads a container's state. Returns False if the container is gone.

    Raises:
        DilocoError: ENGINE_UNAVAILABLE, or FAULT_IMPOSSIBLE with the engine's message.
    """
    with engine_errors(container.name), suppress(NotFound):
        container.reload()
        return True
    return False


@contextmanager
def engine_errors(what: str | None) -> Iterator[None]:
    """Translates the errors of calls to the engine about a container, a network or a project.

    Raises:
        DilocoError: TARGET_NOT_FOUND, ENGINE_UNAVAILABLE or FAULT_IMPOSSIBLE.
    """
    try:
        yield
    except NotFound as error:
        raise not_found(f"{what} is gone: {error.explanation}") from error
    except APIError as error:
        raise impossible(f"the engine rejected a call for {what}: {error.explanation}") from error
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


def networks_of(container: Container) -> dict[str, dict[str, Any]]:
    """The networks of a container by name, with its addresses and aliases there."""
    return dict(container.attrs["NetworkSettings"]["Networks"])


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

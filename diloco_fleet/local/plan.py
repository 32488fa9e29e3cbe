"""Plans the command, environment, ports and devices of every process of ``diloco run``."""

import os
import random
import socket
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from itertools import islice, starmap
from typing import Final

from decoupled_diloco import presence
from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.config.loading import ENV_PREFIX
from decoupled_diloco.errors import Reason, UsageError, conflict, invalid
from decoupled_diloco.fault_points import VARIABLE as FAULTS
from decoupled_diloco.fault_points import for_process
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage import objects
from decoupled_diloco.values.endings import TRAINED_VARIABLE
from decoupled_diloco.values.urls import Url
from diloco_fleet.local.process import ProcessSpec
from diloco_fleet.local.settings import FleetSettings, Resolved
from diloco_fleet.local.standby import RedisPlan, plan_redis
from diloco_fleet.local.user_command import (
    check_command,
    command_of_learner,
    gpu_variables,
    inherited_variables,
    num_ranks,
    rank_variables,
)
from diloco_fleet.run_files import EVALUATOR, SYNCHRONIZER, RunFiles, relay_name, shard_name
from learner_client.config.settings import PassedSettings, split_command
from learner_client.integrations.trackers import check_trackers
from learner_client.launcher.environment import command_variables, setting_variables
from synchronizer_server.merge.flattening import threads_for

MAX_LOCAL_LEARNERS: Final = 256
"""Maximum number of local learners. Each is a process that loads its own PyTorch."""

_HOST: Final = "127.0.0.1"
_SERVER: Final = "synchronizer_server.cli"
_TRAINER: Final = "learner_client.cli"
_TOOLS: Final = "diloco_fleet.cli"


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The processes of a fleet.

    Attributes:
        addresses: host:port of each synchronizer.
        evaluator: the evaluator process; None if the learners run a user's command.
        evaluate_command: the user's evaluation script; None without one.
        shards: the shard processes of each synchronizer, by its name; none with ``--shards 1``.
        relays: the relay process of each site.
        redis: the Redis that holds the leader lease; None without a standby.
        pages: URL of each synchronizer's status page.
    """

    files: RunFiles
    run_id: str
    addresses: tuple[str, ...]
    synchronizers: tuple[ProcessSpec, ...]
    evaluator: ProcessSpec | None
    evaluate_command: ProcessSpec | None = None
    learners: tuple[ProcessSpec, ...]
    shards: Mapping[str, tuple[ProcessSpec, ...]] = field(default_factory=dict)
    relays: tuple[ProcessSpec, ...] = ()
    redis: RedisPlan | None = None
    pages: tuple[str, ...] = ()

    @property
    def address(self) -> str:
        """Where the synchronizers listen, separated by commas."""
        return ",".join(self.addresses)

    def synchronizer_at(self, address: str | None) -> str | None:
        """Returns the name of the synchronizer at an address, or None if there is none."""
        names = {a: spec.name for a, spec in zip(self.addresses, self.synchronizers, strict=True)}
        return names.get(address or "")

    def with_clients(self, change: Callable[[ProcessSpec], ProcessSpec]) -> Plan:
        """Returns the plan with a change to each process that connects to a synchronizer."""
        return replace(
            self,
            synchronizers=tuple(map(change, self.synchronizers)),
            relays=tuple(map(change, self.relays)),
            evaluator=self.evaluator and change(self.evaluator),
            evaluate_command=self.evaluate_command and change(self.evaluate_command),
            learners=tuple(map(change, self.learners)),
        )


class _Planner:
    """Chooses the ports, and builds the command and environment of each process."""

    def __init__(
        self,
        resolved: Resolved,
        files: RunFiles,
        environ: Mapping[str, str],
        log_format: str,
        *,
        insecure: bool,
    ) -> None:
        self._resolved = resolved
        self._run = run = resolved.run.value
        self._fleet = fleet = resolved.fleet.value
        self._files = files
        self._environ = environ
        self._log_format = log_format
        self._snapshots = str(fleet.snapshots or files.snapshots)
        num_processes = run.num_learners * (num_ranks(fleet.command) or 1)
        self._shared = child_environment(environ, num_learners=num_processes, insecure=insecure)
        # The threads of each synchronizer and shard leave the learners their cores.
        share = threads_for(0, run) // (num_processes + 1) // fleet.shards
        self._threads = str(fleet.merge_threads or max(share, 1))

    def plan(self) -> Plan:
        fleet = self._fleet
        replicas = range(2 if fleet.standby else 1)
        num_shards = fleet.shards if fleet.shards > 1 else 0
        num_ports = (2 + num_shards) * len(replicas) + fleet.sites
        num_ports += self._run.num_learners if fleet.command else 0
        *ports, redis_port = free_ports(fleet.port, *[0] * num_ports)
        unused = iter(ports)

        def take(count: int) -> tuple[str, ...]:
            return tuple(f"{_HOST}:{port}" for port in islice(unused, count))

        addresses = take(len(replicas))
        self._address = ",".join(addresses)
        pages = take(len(replicas))
        shards = [take(num_shards) for _ in replicas]
        relays = tuple(starmap(self._relay, enumerate(take(fleet.sites))))
        redis = None
        if fleet.standby:
            redis = plan_redis(fleet.redis, self._files, redis_port, self._shared)
        url = redis.url if redis else fleet.redis
        hub = tuple(self._synchronizer(i, addresses, pages[i], shards[i], url) for i in replicas)
        return Plan(
            files=self._files,
            run_id=self._run.run_id,
            addresses=addresses,
            synchronizers=hub,
            evaluator=None if fleet.command else self._evaluator(),
            evaluate_command=self._evaluate_command(),
            learners=tuple(self._commands(list(unused)) if fleet.command else self._trainers()),
            shards={hub[i].name: self._shards(i, shards[i]) for i in replicas},
            relays=relays,
            redis=redis,
            pages=tuple(f"http://{page}/" for page in pages),
        )

    def _process(self, name: str, command: Sequence[str], **variables: str) -> ProcessSpec:
        if faults := self._environ.get(FAULTS):
            variables[FAULTS] = for_process(faults, name)
        return ProcessSpec(
            name=name,
            command=tuple(command),
            log=self._files.log_of(name),
            environment=self._shared | variables,
        )

    def _program(self, name: str, module: str, *arguments: str, **variables: str) -> ProcessSpec:
        command = (sys.executable, "-m", module, *arguments, "--log-format", self._log_format)
        return replace(self._process(name, command, **variables), finishes=module == _TRAINER)

    def _script(self, name: str, command: Sequence[str], **variables: str) -> ProcessSpec:
        directory = self._fleet.directory
        variables |= rank_variables(self._environ) | {"PWD": str(directory)}
        spec = self._process(name, command, **variables)
        return replace(spec, directory=directory, is_user_command=True)

    def _synchronizer(
        self,
        index: int,
        addresses: Sequence[str],
        page: str,
        shards: Sequence[str],
        redis: str | None,
    ) -> ProcessSpec:
        """The only synchronizer, or one of the peers at ``addresses``, which share a Redis."""
        files = self._files
        address = addresses[index]
        peers = ",".join(other for other in addresses if other != address)
        name = f"{SYNCHRONIZER}-{index}" if peers else SYNCHRONIZER
        more = [] if self._fleet.command else ["--trainer-json-file", str(files.trainer)]
        if peers:
            more += ["--peers", peers, "--advertise", address, "--key-file", str(files.key)]
        if shards:
            more += ["--shard-addresses", ",".join(shards)]
        return self._program(
            name,
            _SERVER,
            *("serve", "--address", address, "--http-address", page),
            *("--store", str(files.store_of(index))),
            *("--snapshots", self._snapshots),
            *("--tape", self._fleet.tape),
            *("--threads", self._threads),
            *("--journal", str(files.metrics_of(name))),
            *more,
            *run_flags(self._run, self._resolved.left_open),
            # A flag would expose the Redis password to every user of the machine.
            **({f"{ENV_PREFIX}REDIS": redis} if redis else {}),
        )

    def _shards(self, replica: int, addresses: Sequence[str]) -> tuple[ProcessSpec, ...]:
        return tuple(
            self._program(
                shard_name(replica, index),
                _SERVER,
                *("shard", "--address", address),
                *("--store", str(self._files.shard_store_of(replica, index))),
                *("--threads", self._threads),
            )
            for index, address in enumerate(addresses)
        )

    def _relay(self, index: int, address: str) -> ProcessSpec:
        flags = ("--site", f"site-{index}", "--synchronizer", self._address, "--address", address)
        return self._program(relay_name(index), _TOOLS, "relay", *flags)

    def _learner_variables(self, index: int) -> dict[str, str]:
        """The variables that connect any learner to the fleet, whatever its program."""
        fleet = self._fleet
        values = {
            x.name: value
            for x in settings_of(PassedSettings)
            if (value := getattr(fleet, x.name)) != x.default
        }
        values |= {
            "address": self._address,
            "learner_id": f"learner-{index}",
            "recover": fleet.recover,  # A script has another default.
            "snapshots": self._snapshots,
            "step_timeout_s": fleet.step_timeout_s,
            "stop_timeout_s": fleet.time_to_save_s,
        }
        if fleet.recover == "params":
            values.pop("checkpoints", None)
        else:
            values["checkpoints"] = fleet.checkpoints or self._files.checkpoints
            values["checkpoint_every_s"] = fleet.checkpoint_every_s
        if factor := fleet.slow_factors().get(index):
            values["slow"] = factor
        if fleet.sites:
            values["site"] = f"site-{index * fleet.sites // self._run.num_learners}"
        return setting_variables(values)

    def _trainers(self) -> Iterator[ProcessSpec]:
        """The learners as processes of the shipped trainer."""
        fleet = self._fleet
        for index, device in enumerate(_devices(self._resolved)):
            name = f"learner-{index}"
            # Address and id repeat the variables, so that `ps` distinguishes the learners.
            arguments = ["train", "--address", self._address, "--learner-id", name]
            arguments += ["--run-dir", str(self._files.root), "--device", device]
            if fleet.data_cache_mb != FleetSettings().data_cache_mb:
                arguments += [f"--data-cache-mb={fleet.data_cache_mb}"]
            arguments += [f"--tracker={kind}" for kind in fleet.tracker]
            variables = self._learner_variables(index)
            if self._run.num_learners > 1 and (wandb_id := self._environ.get("WANDB_RUN_ID")):
                # Learners with one id would replace each other's curves.
                variables["WANDB_RUN_ID"] = f"{wandb_id}-{name}"
            yield self._program(name, _TRAINER, *arguments, **variables)

    def _commands(self, ports: Sequence[int]) -> Iterator[ProcessSpec]:
        """The learners as copies of the user's command, with a free port each."""
        fleet = self._fleet
        for index, gpus in enumerate(gpu_variables(fleet, len(ports), self._environ)):
            name = f"learner-{index}"
            journal = self._files.metrics_of(name)
            variables = {
                **inherited_variables(self._environ, index),
                **self._learner_variables(index),
                **setting_variables({"run_id": self._run.run_id}),
                **command_variables(
                    self._environ,
                    journal=journal,
                    integration=fleet.integration,
                    stop_timeout_s=fleet.time_to_save_s,
                ),
                **gpus,
                "MASTER_PORT": str(ports[index]),
            }
            command = command_of_learner(fleet.command, ports[index], has_gpus=any(gpus.values()))
            yield replace(self._script(name, command, **variables), journal=journal)

    def _evaluator(self) -> ProcessSpec:
        return self._program(
            EVALUATOR,
            _TRAINER,
            *("evaluate", "--address", self._address, "--run-dir", str(self._files.root)),
            *("--every", str(self._fleet.evaluate_every)),
            *("--device", _devices(self._resolved)[0]),
        )

    def _evaluate_command(self) -> ProcessSpec | None:
        """The user's evaluation script, which sees all GPUs unless the fleet uses none."""
        fleet = self._fleet
        if not (command := split_command(fleet.evaluate_command)):
            return None
        variables = {
            **inherited_variables(self._environ, 0),
            **setting_variables({"address": self._address, "every": fleet.evaluate_every}),
            TRAINED_VARIABLE: str(self._files.trained.absolute()),
            **({"CUDA_VISIBLE_DEVICES": ""} if fleet.device == "cpu" else {}),
        }
        return self._script(EVALUATOR, command, **variables)


def check_machine(resolved: Resolved, environ: Mapping[str, str]) -> None:
    """Checks this machine's resources before the corpus is written, which takes seconds.

    Raises:
        UsageError: PORT_IN_USE, DEVICE_UNAVAILABLE, or CONFIG_INVALID for an invalid device,
            tracker, command or URL.
    """
    fleet = resolved.fleet.value
    if (num_learners := resolved.run.value.num_learners) > MAX_LOCAL_LEARNERS:
        raise invalid(
            f"num_learners is {num_learners}; one machine runs at most {MAX_LOCAL_LEARNERS} "
            "learners as processes: lower --learners, or start learners on more machines"
        )
    if resolved.command:
        check_command(fleet, environ)
        gpu_variables(fleet, num_learners, environ)
    else:
        _devices(resolved)
        check_trackers(fleet.tracker)
    for location in (fleet.snapshots, fleet.checkpoints):
        if isinstance(location, Url):
            objects.require_backend(location)
    free_ports(fleet.port)


def _devices(resolved: Resolved) -> list[str]:
    """Returns each learner's device; learner i of a GPU machine uses ``cuda:(i mod n)``."""
    name = resolved.fleet.value.device
    indices = range(resolved.run.value.num_learners)
    if name == "cpu":
        return [name for _ in indices]
    from learner_client.train.device import resolve_device

    return [str(resolve_device(name, index)) for index in indices]


def make_plan(
    resolved: Resolved,
    files: RunFiles,
    environ: Mapping[str, str],
    *,
    log_format: str = "text",
    insecure: bool = False,
) -> Plan:
    """Plans all processes of the fleet.

    Raises:
        UsageError: PORT_IN_USE, DEVICE_UNAVAILABLE, CONFIG_INVALID for an invalid device or a
            missing Redis, CONFIG_CONFLICT for resuming without the run's standby.
    """
    if not resolved.fleet.value.standby and presence.exists(second := files.store_of(1)):
        raise conflict(
            f"standby is off, but this run had one whose store {second.name} may hold the newest "
            "rounds; resume it with --standby",
            path=second,
        )
    return _Planner(resolved, files, environ, log_format, insecure=insecure).plan()


def run_flags(run: RunSettings, without: Collection[str] = ()) -> list[str]:
    """Returns the settings of a run as flags of the synchronizer, without the trainer's."""
    flags: list[str] = []
    for setting in settings_of(RunSettings):
        if setting.name in ("trainer_json", *without):
            continue
        value = getattr(run, setting.name)
        if isinstance(value, bool):
            flags.append(setting.flag if value else setting.flag.replace("--", "--no-", 1))
        else:
            flags += [setting.flag, str(value)]
    return flags


def child_environment(
    environ: Mapping[str, str], *, num_learners: int, insecure: bool = False
) -> dict[str, str]:
    """Returns the environment of the fleet's processes.

    ``DILOCO_`` variables are removed, because the settings are already resolved. The cores are
    divided among the learners unless OMP_NUM_THREADS is set.

    Args:
        environ: this process's environment.
        num_learners: processes that train; each rank of a torchrun job counts.
        insecure: whether their ports admit other accounts.
    """
    threads = max(1, (os.cpu_count() or 1) // (num_learners + 1))
    kept = {key: value for key, value in environ.items() if not key.startswith(ENV_PREFIX)}
    if insecure:
        kept |= setting_variables({"insecure": True})
    return {"OMP_NUM_THREADS": str(threads), "PYTHONUNBUFFERED": "1", **kept}


_OWN_PORTS: Final = range(20_000, 30_000)
"""Below the ephemeral range, so no outgoing connection takes a port between probe and use."""

_TRIES: Final = 100

_NUM_CLAIMS: Final = 64
_claims: Final[deque[int]] = deque()
"""The descriptors that mark the ports which this process chose last."""


def free_ports(*ports: int) -> list[int]:
    """Returns distinct free ports on the loopback interface: those wanted, or any for a 0.

    Raises:
        UsageError: PORT_IN_USE.
    """
    with ExitStack() as probes:
        return [_free_port(probes, port) for port in ports]


def _free_port(probes: ExitStack, port: int) -> int:
    # Random order, because other processes may be probing at the same time.
    for candidate in () if port else random.SystemRandom().sample(_OWN_PORTS, _TRIES):
        with suppress(UsageError, OSError):
            _claim(candidate)
            return _probe(probes, candidate)
    return _probe(probes, port)


def _claim(port: int) -> None:
    """Keeps other fleets from choosing a port while its server starts or restarts.

    The mark is the UDP port with the same number, which does not hinder the server.

    Raises:
        OSError: the port is marked already.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as mark:
        mark.bind((_HOST, port))
        _claims.append(mark.detach())
    if len(_claims) > _NUM_CLAIMS:
        os.close(_claims.popleft())


def _probe(probes: ExitStack, port: int) -> int:
    try:  # It listens, or the next probe could bind the same port.
        probe = probes.enter_context(socket.create_server((_HOST, port)))
    except OSError as error:
        raise UsageError(
            Reason.PORT_IN_USE,
            f"port {port} of {_HOST} cannot be used ({os.strerror(error.errno or 0)}); choose "
            "another --port, or leave it out for a free one",
            port=port,
        ) from error
    return int(probe.getsockname()[1])

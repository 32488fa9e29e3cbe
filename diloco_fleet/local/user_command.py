"""A user's command as the learner of a local fleet: its checks, GPUs and environment."""

import os
import re
import shlex
import shutil
import sys
from collections.abc import Mapping, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Final

from decoupled_diloco import presence
from decoupled_diloco.config.loading import ENV_PREFIX, variable_of
from decoupled_diloco.config.names import NAMES
from decoupled_diloco.errors import Reason, UsageError, invalid
from decoupled_diloco.rpc.channel import parse_address
from decoupled_diloco.security.authority import TLS_FILES
from diloco_fleet.local.settings import FleetSettings, foreign_variables
from diloco_fleet.run_files import RunFiles
from learner_client.config.settings import split_command
from learner_client.launcher.startup import sitecustomize

_VISIBLE_GPUS: Final = "CUDA_VISIBLE_DEVICES"
_GPU: Final = re.compile(r"\d+|(GPU|MIG)-.+")
_DEVICES: Final = Path("/dev")
"""Has a file for each GPU that this machine or container may use."""
_METRICS_ADDRESS: Final = f"{ENV_PREFIX}METRICS_ADDRESS"
_RANKS_FLAG: Final = re.compile(r"(?:^|\s)--(?:nproc[-_]per[-_]node|num[-_]processes)[=\s](\w+)")
_LAUNCHER: Final = re.compile(r"\b(torchrun|torch\.distributed\.(run|launch)|accelerate)\b")
_DEEPSPEED_RANKS: Final = ("--num_gpus", "--num_accelerators")
_DEEPSPEED_PORT: Final = "--master_port"
_DEEPSPEED_SWITCHES: Final = (
    *("--module", "--no_python", "--no_local_rank", "--no_ssh", "--no_ssh_check"),
    *("--force_multi", "--save_pid", "--bind_cores_to_rank", "--quiet", "-q"),
)
"""The options of the ``deepspeed`` launcher that take no value."""

_NOT_INHERITED: Final = frozenset(
    variable_of(name)
    for name in ("address", "learner_id", "journal", "slow", *TLS_FILES, "token_file", "insecure")
)
"""Variables that the fleet sets itself, and TLS variables: a local fleet uses plaintext."""

_OF_LEARNERS: Final = frozenset(variable_of(name) for name in NAMES["learner"])


def rank_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that keep a command's ranks on loopback, regardless of its flags.

    Every torchrun job also gets a rendezvous of its own, on a free port.
    """
    loopback = "lo" if sys.platform == "linux" else "lo0"
    folders = (str(Path(sitecustomize.__file__).parent), environ.get("PYTHONPATH"))
    return {
        "PET_STANDALONE": "1",
        "PET_LOCAL_ADDR": "127.0.0.1",
        "GLOO_SOCKET_IFNAME": loopback,
        "NCCL_SOCKET_IFNAME": loopback,
        sitecustomize.LOOPBACK_VARIABLE: "1",
        "PYTHONPATH": os.pathsep.join(filter(None, folders)),
    }


def check_command(fleet: FleetSettings, environ: Mapping[str, str]) -> None:
    """Refuses a command that cannot be started.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    program = fleet.command[0]
    directory = fleet.directory or Path()
    if not presence.is_dir(directory):
        raise invalid(
            f"the command's working directory {directory} does not exist; repeat the command "
            f"from where it should run: -- {shlex.join(fleet.command)}"
        )

    def is_found(name: str) -> bool:
        path = str(directory / name) if os.sep in name else name
        return bool(shutil.which(path, path=environ.get("PATH", os.defpath)))

    if (evaluates := split_command(fleet.evaluate_command)) and not is_found(evaluates[0]):
        raise invalid(
            f"evaluate_command {evaluates[0]!r} is not found or not executable; name a program "
            'that is on PATH, as in: --evaluate-command "python evaluate.py"'
        )
    if is_found(program):
        return
    if " " in program:
        remedy = "give the program and its arguments as separate words, without quotes around all"
    elif program.endswith(".py"):
        remedy = f"name the interpreter: -- python {shlex.join(fleet.command)}"
    else:
        remedy = "activate the environment that has it, or give its full path"
    raise invalid(f"the command {program!r} is not found or not executable; {remedy}")


def num_ranks(command: Sequence[str]) -> int | None:
    """Returns the processes that a launcher such as torchrun starts; None for one per GPU."""
    if (launch := _split_deepspeed(command)) is not None:
        count = next(filter(None, map(launch[0].get, _DEEPSPEED_RANKS)), "")
        return max(int(count), 1) if count.isdigit() else None
    text = " ".join(command)
    found = _RANKS_FLAG.search(text) if _LAUNCHER.search(text) else None
    if found is None:
        return 1
    return max(int(found[1]), 1) if found[1].isdigit() else None


def command_of_learner(command: Sequence[str], port: int, *, has_gpus: bool) -> tuple[str, ...]:
    """Returns the user's command, changed only if it starts with the ``deepspeed`` launcher.

    That launcher overwrites ``MASTER_PORT``, so all learners would meet at one port. Given a number
    of GPUs, it also ignores ``CUDA_VISIBLE_DEVICES``, and all would take the first ones. Without a
    number, it starts one rank on each visible GPU.
    """
    if (launch := _split_deepspeed(command)) is None:
        return tuple(command)
    options, script = launch
    kept = {k: x for k, x in options.items() if not (has_gpus and k in _DEEPSPEED_RANKS)}
    kept[_DEEPSPEED_PORT] = str(port)
    return command[0], *(word for x in kept.items() for word in x if word is not None), *script


def _split_deepspeed(command: Sequence[str]) -> tuple[dict[str, str | None], list[str]] | None:
    """Returns the launcher's options and the script's command line; None for another program."""
    if not command or Path(command[0]).name not in ("deepspeed", "ds"):
        return None
    options = dict[str, str | None]()
    rest = list(command[1:])
    while len(rest) > 1 and rest[0].startswith("-"):
        name, has_value, value = rest.pop(0).partition("=")
        options[name] = value if has_value else None if name in _DEEPSPEED_SWITCHES else rest.pop(0)
    return options, rest


def gpu_variables(
    fleet: FleetSettings, num_learners: int, environ: Mapping[str, str]
) -> list[dict[str, str]]:
    """Returns ``CUDA_VISIBLE_DEVICES`` for each learner; nothing on a machine without GPUs.

    Learners take the visible GPUs in turn, and share them if there are too few.

    Raises:
        UsageError: CONFIG_INVALID for an invalid device, DEVICE_UNAVAILABLE for too few GPUs.
    """
    if fleet.device == "cpu":
        return [{_VISIBLE_GPUS: ""}] * num_learners
    import torch

    from learner_client.train.device import resolve_device

    device = resolve_device(fleet.device)
    gpus = []
    if device.type == "cuda":
        count = torch.cuda.device_count()
        gpus = _visible_gpus(environ, count)[:count]
    elif device.type == "cpu" and not _starts_torch_ranks(fleet.command):
        # A build of torch for the CPU sees no GPU, but the command may use JAX.
        gpus = _visible_gpus(environ, len([*_DEVICES.glob("nvidia[0-9]*")]))
    if not gpus:
        return [{}] * num_learners
    if ":" in fleet.device:
        gpus = [gpus[device.index]]
    each = fleet.gpus_per_learner or num_ranks(fleet.command) or max(len(gpus) // num_learners, 1)
    if each > len(gpus):
        raise UsageError(
            Reason.DEVICE_UNAVAILABLE,
            f"each learner needs {each} GPUs, but {len(gpus)} can be used; start fewer ranks, "
            "lower --gpus-per-learner, or pass --device cpu",
        )
    return [
        {_VISIBLE_GPUS: ",".join(gpus[(index * each + n) % len(gpus)] for n in range(each))}
        for index in range(num_learners)
    ]


def _visible_gpus(environ: Mapping[str, str], count: int) -> list[str]:
    """Returns the GPUs that the variable lists, or else all ``count`` of the machine."""
    if (listed := environ.get(_VISIBLE_GPUS)) is None:
        return [*map(str, range(count))]
    # CUDA ignores all from the first invalid entry on, so "" and "-1" hide every GPU.
    return [*takewhile(_GPU.fullmatch, (x.strip() for x in listed.split(",")))]


def _starts_torch_ranks(command: Sequence[str]) -> bool:
    return bool(_LAUNCHER.search(" ".join(command)) or _split_deepspeed(command))


def inherited_variables(environ: Mapping[str, str], index: int) -> dict[str, str]:
    """Returns the user's ``DILOCO_`` variables that learner ``index`` gets.

    The port of ``DILOCO_METRICS_ADDRESS`` is the first learner's; the others count up from it.

    Raises:
        UsageError: CONFIG_INVALID for an invalid metrics address.
    """
    kept = {x: environ[x] for x in foreign_variables(environ) if x not in _NOT_INHERITED}
    if address := kept.get(_METRICS_ADDRESS):
        _, port = parse_address(address)
        kept[_METRICS_ADDRESS] = f"{address.rpartition(':')[0]}:{port + index if port else 0}"
    return kept


def describe_command(files: RunFiles, environ: Mapping[str, str]) -> list[str]:
    """Returns notes on unknown ``DILOCO_`` variables, which may be typos, and on the log files."""
    variables = [
        f"{name} is ignored: the fleet connects its learners itself"
        if name in _NOT_INHERITED
        else f"{name} is not a setting of the fleet; it is passed on to the command"
        for name in foreign_variables(environ)
        if name in _NOT_INHERITED or name not in _OF_LEARNERS
    ]
    logs = shlex.quote(str(files.logs))
    return [*variables, f"output of the command: tail -f {logs}/learner-*.log"]


def directory_on_resume(command: Sequence[str], stored: FleetSettings) -> Path:
    """Returns where a command that was typed with ``--resume`` runs.

    That is the current directory, unless the command is the stored one and names a file that
    exists in the stored directory only.
    """
    before = stored.directory
    if before is None or tuple(command) != stored.command:
        return Path.cwd()
    # os.path.exists, unlike Path.exists, accepts words that are too long for a file name.
    is_elsewhere = any(os.path.exists(before / x) and not os.path.exists(x) for x in command)
    return before if is_elsewhere else Path.cwd()

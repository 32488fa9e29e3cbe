"""Decides which commands may be forked from a preloaded interpreter."""

import os
import re
import shutil
import sys
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]

COMMANDS = ("diloco_fleet.cli", "learner_client.cli", "synchronizer_server.cli")
LAUNCHERS = ("diloco_fleet.cli", "torch.distributed.run", "tests.support.fleet.launcher")
"""Modules whose own children are forked too."""

_TRAINERS = (
    *("learner_client.cli", "diloco_fleet.replay.processes"),
    *("tests.compatibility.", "tests.support.fleet.", "tests.support.learner."),
)
_COMMANDS_WITH_TORCH = ("run", "chaos", "replay", "export", "generate")
WRAPPERS = ("diloco_fleet.local.launch", "diloco_fleet.local.process_tree")
"""Modules that execute the command at the end of their arguments."""

_IMPORTS_TORCH = re.compile(rb"^(import|from) (torch|transformers|lightning)\b", re.MULTILINE)
_READ_AT_STARTUP = (
    *("PYTHON", "LD_", "MALLOC_", "LANG", "LC_", "TZ"),
    *("OMP_", "MKL_", "OPENBLAS_", "ATEN_", "NPY_", "TORCH_LOGS", "GRPC_"),
)
GRPC_DEFAULTS = {"GRPC_VERBOSITY": "ERROR", "GRPC_ENABLE_FORK_SUPPORT": "0"}
"""The variables that the import of `decoupled_diloco` sets."""
STARTUP = ROOT / "learner_client/launcher/startup"
"""A fork applies this folder's ``sitecustomize`` late, which is enough without an integration."""
APPLIED_AFTER_FORK = ("PYTHONPATH", "PYTHONSAFEPATH", "PYTHONUNBUFFERED")


@dataclass(frozen=True)
class Program:
    """A parsed Python command line.

    Attributes:
        flags: the interpreter's options, as letters; with ``m``, ``name`` is a module.
        name: the module, or the path of the script.
    """

    flags: str
    name: str
    arguments: Sequence[str]


def parse(command: Sequence[str]) -> Program | None:
    """Parses ``python [-u] [-P] [-m] NAME ARGUMENT...``; returns None for any other option."""
    flags = ""
    for index, word in enumerate(command[1:], start=1):
        if not word.startswith("-"):
            return Program(flags, word, command[index + 1 :])
        if not re.fullmatch("-[uPm]+", word):
            break
        flags += word[1:]
    return None


def is_forkable(
    command: Sequence[str],
    environment: Mapping[str, str],
    directory: str,
    *,
    has_server: bool = False,
) -> bool:
    """Whether a command runs a program that needs torch, in this interpreter.

    Our commands that need no torch are not worth the start of a server, but use one that runs.
    ``python -c`` is never forked, so tests of imports see a new interpreter.
    """
    if not _is_this_python(command[0], environment) or not _starts_plainly(environment):
        return False
    if environment.get("RANK", "0") != "0" and "PYTHONHASHSEED" not in environment:
        return False  # Ranks with one hash seed would hide a collective in the order of a set.
    program = parse(command)
    if program is None or not os.path.isdir(directory):
        return False
    if "m" not in program.flags:
        script = Path(directory, program.name)
        return os.path.isfile(script) and bool(_IMPORTS_TORCH.search(script.read_bytes()))
    if program.name in WRAPPERS:
        tails = (program.arguments[index:] for index in range(len(program.arguments)))
        return any(is_forkable(x, environment, directory, has_server=has_server) for x in tails)
    if program.name == "diloco_fleet.cli":
        is_trainer = any(word in _COMMANDS_WITH_TORCH for word in program.arguments[:1])
    else:
        is_trainer = program.name.startswith(LAUNCHERS + _TRAINERS)
    return is_trainer or (program.name in COMMANDS and has_server and runs_this_tree(environment))


def hash_seed_of(rank: int) -> dict[str, str]:
    """The variable with which a rank can be forked, and still has a hash seed of its own."""
    return {"PYTHONHASHSEED": str(rank)} if rank else {}


def runs_this_tree(environment: Mapping[str, str]) -> bool:
    """Whether a program imports our packages from this checkout, and not from a release."""
    trees = (Path(x) for x in python_path(environment) if Path(x, "learner_client").is_dir())
    return next(trees, ROOT).resolve() == ROOT


def server_key(environment: Mapping[str, str]) -> Hashable:
    """Is equal for the programs that can be forked from one server."""
    return runs_this_tree(environment), _startup_variables(environment)


def _startup_variables(environment: Mapping[str, str]) -> frozenset[tuple[str, str]]:
    """The variables that a fork cannot change, because Python or torch has already read them."""
    return frozenset(
        (name, value)
        for name, value in {**GRPC_DEFAULTS, **environment}.items()
        if name.startswith(_READ_AT_STARTUP) and name not in APPLIED_AFTER_FORK
    )


def python_path(environment: Mapping[str, str]) -> list[str]:
    """The folders in ``PYTHONPATH``."""
    text = environment.get("PYTHONPATH")
    return text.split(os.pathsep) if text else []


def _is_this_python(word: str, environment: Mapping[str, str]) -> bool:
    if word == "python":
        return shutil.which(word, path=environment.get("PATH", os.defpath)) == sys.executable
    return word == sys.executable


def _starts_plainly(environment: Mapping[str, str]) -> bool:
    """Whether the process would start without thread pools and hooks, which a fork would lack."""
    foreign = (x for x in python_path(environment) if Path(x) != STARTUP)
    return (
        environment.get("OMP_NUM_THREADS") == "1"
        and not any(name.startswith("COVERAGE_PROCESS_") for name in environment)
        and not environment.get("DILOCO_INTEGRATION")
        and not any(Path(x, "sitecustomize.py").exists() for x in foreign)
    )

#!/usr/bin/env python3
"""Writes requirements.lock from the environment whose Python runs it (see `make lock`).

Listed is what pyproject.toml asks for, extras and the dev group included, and what that needs.
The extras of integrations are large, and have a lock of their own (--integrations). torchtitan
needs an older ``datasets`` than they do, and has another (--torchtitan). So have DeepSpeed and
Megatron-Core (--engines), Ray (--ray), JAX (--jax), litgpt (--litgpt) and the site (--docs).
"""

import importlib.metadata
import sys
import tomllib
from collections.abc import Collection
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).resolve().parent.parent
LOCK = ROOT / "requirements.lock"
LAYERS = {
    name: ROOT / f"requirements/{name}.lock"
    for name in ("integrations", "torchtitan", "engines", "ray", "jax", "litgpt", "docs")
}
INTEGRATIONS = ("datasets", "huggingface", "lightning", "tensorboard", "torchdata", "wandb")
ENGINES = ("deepspeed", "megatron")
LAYERED_EXTRAS = (*INTEGRATIONS, "torchtitan", *ENGINES, "ray", "jax")
ALWAYS = ("setuptools",)
# Generated code refuses an older protobuf: these stay on the release of the pinned grpcio-tools.
LIKE_GRPCIO_TOOLS = ("grpcio-health-checking", "grpcio-reflection", "grpcio-status")
# Whatever torch build the environment has, these belong to the build and not to the lock.
# torchvision loads only with the build that it was made for, and litdata reads tokens without it.
NOT_LISTED = ("nvidia-", "cuda-", "triton", "torchvision")
HEADER = """\
# What `make run` and `make test` install, complete and pinned; Python 3.14 and later, Linux.
# torch is pinned without its build: TORCH=cpu|cuda|existing chooses (scripts/setup_environment.py).
# Refreshed by `make lock`, which resolves pyproject.toml anew and writes this file; then run
# `make lint test` and commit both. The pins of pyproject.toml stand (grpcio-tools among them).
"""
LAYER_HEADER = """\
# What the environment for {name} lays over requirements.lock: what is not there, or is needed in
# another version. Never torch. Refreshed by `make lock`, or alone by `make lock-integrations`.
"""


def wanted() -> list[str]:
    """Requirements of pyproject.toml: dependencies, extras but integrations, dev group, backend."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    extras = project["project"]["optional-dependencies"]
    dev = project["dependency-groups"]["dev"]
    (tools,) = (text for text in dev if text.startswith("grpcio-tools=="))
    return [
        *project["project"]["dependencies"],
        *(text for name in extras if name not in LAYERED_EXTRAS for text in extras[name]),
        *dev,
        *(tools.replace("grpcio-tools", name) for name in LIKE_GRPCIO_TOOLS),
        *ALWAYS,
    ]


def wanted_by_layer(layer: str) -> list[str]:
    """The extras of a layer, its tests' libraries, and the project's own dependencies."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    extras = project["project"]["optional-dependencies"]
    if layer == "docs":
        return list(project["dependency-groups"]["docs"])
    if layer == "torchtitan":
        return [*project["project"]["dependencies"], *extras["torchtitan"]]
    if layer == "ray":
        schemas = project["dependency-groups"]["scheduler-tests"]
        return [*project["project"]["dependencies"], *extras["ray"], *schemas]
    if layer == "jax":
        libraries = project["dependency-groups"]["jax-tests"]
        return [*project["project"]["dependencies"], *extras["jax"], *libraries]
    if layer == "litgpt":
        return [*project["project"]["dependencies"], *project["dependency-groups"]["litgpt-tests"]]
    if layer == "engines":
        return [
            *project["project"]["dependencies"],
            *(text for name in (*ENGINES, "huggingface") for text in extras[name]),
            *project["dependency-groups"]["fine-tuning-tests"],
        ]
    return [
        *project["project"]["dependencies"],
        *(text for name in INTEGRATIONS for text in extras[name]),
        *project["dependency-groups"]["integration-tests"],
        *project["dependency-groups"]["embedding-tests"],
        *project["dependency-groups"]["fine-tuning-tests"],
    ]


def closure(requirements: list[str]) -> dict[str, str]:
    """The installed version of every requirement and of what it needs, by name."""
    pinned: dict[str, str] = {}
    pending = [(Requirement(text), frozenset[str]()) for text in requirements]
    seen: set[tuple[str, frozenset[str]]] = set()
    while pending:
        requirement, active = pending.pop()
        name = canonicalize_name(requirement.name)
        extras = frozenset(requirement.extras)
        environments = [{"extra": extra} for extra in active or {""}]
        if requirement.marker and not any(requirement.marker.evaluate(e) for e in environments):
            continue
        if (name, extras) in seen or name.startswith(NOT_LISTED):
            continue
        seen.add((name, extras))
        distribution = importlib.metadata.distribution(name)
        pinned[name] = Version(distribution.version).public
        pending += [(Requirement(text), extras) for text in distribution.requires or []]
    return pinned


def write(path: Path, header: str, requirements: list[str], below: Collection[str] = ()) -> None:
    """Writes the pins of this environment, without the lines of the lock ``below``."""
    pins = (f"{name}=={version}" for name, version in sorted(closure(requirements).items()))
    lines = [pin for pin in pins if pin not in below]
    path.write_text(header + "\n".join(lines) + "\n")
    print(f"{path.name}: {len(lines)} packages")


def main() -> None:
    """Prints the requirements, or writes the lock of this environment."""
    if sys.argv[1:] == ["--wanted"]:
        print("\n".join(wanted()))
    elif sys.argv[1:]:
        layer = sys.argv[1].removeprefix("--")
        torch = f"torch=={closure(['torch'])['torch']}"  # with TORCH=existing not the pinned one
        below = [*LOCK.read_text().splitlines(), torch]
        write(LAYERS[layer], LAYER_HEADER.format(name=layer), wanted_by_layer(layer), below)
    else:
        write(LOCK, HEADER, wanted())


if __name__ == "__main__":
    main()

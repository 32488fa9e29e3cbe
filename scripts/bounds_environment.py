#!/usr/bin/env python3
"""Makes an environment with the lowest or the newest versions that pyproject.toml allows.

It is a layer over the environment whose Python runs this, and keeps that one's torch and test
tools. The integrations get a separate layer, because they restrict the versions of other packages.
"""

import argparse
import importlib.metadata
import subprocess
import tomllib
from pathlib import Path

from integrations_environment import make_layer
from packaging.requirements import Requirement
from setup_environment import ROOT, pip, say, stop
from write_lock import INTEGRATIONS, LAYERED_EXTRAS


def declared(*, integrations: bool) -> list[Requirement]:
    """Returns the requirements of the integrations, or all other dependencies. Omits torch.

    torchtitan and the engines are in neither, because each extra allows only the locked release.
    """
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    project = pyproject["project"]
    groups = pyproject["dependency-groups"]
    lines = groups["integration-tests"] if integrations else project["dependencies"]
    for name, extra in project["optional-dependencies"].items():
        if name in INTEGRATIONS if integrations else name not in LAYERED_EXTRAS:
            lines += extra
    return [x for x in map(Requirement, sorted(set(lines))) if x.name != "torch"]


def lowest_pin(requirement: Requirement) -> str:
    """Pins a requirement to its lower bound."""
    bounds = [x.version for x in requirement.specifier if x.operator in {">=", "=="}]
    if len(bounds) != 1:
        stop(f"{requirement} in pyproject.toml needs exactly one lower bound")
    return f"{requirement.name}=={bounds[0]}"


def main() -> None:
    """Installs the versions into a new layer, and lists those that it holds."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("bound", choices=("lowest", "newest"))
    parser.add_argument("--venv", type=Path, required=True, help="folder of the layer; emptied")
    parser.add_argument("--integrations", action="store_true", help="change only the integrations")
    args = parser.parse_args()
    requirements = declared(integrations=args.integrations)
    if args.bound == "lowest":
        arguments = [lowest_pin(x) for x in requirements]
    else:
        # A user's fresh install also gets the newest indirect dependencies.
        arguments = ["--upgrade", "--upgrade-strategy=eager", *map(str, requirements)]
    say(f"installing the {args.bound} versions into {args.venv}")
    python = make_layer(args.venv)
    pip(python, f"torch=={importlib.metadata.version('torch')}", *arguments)
    listed = subprocess.check_output([python, "-m", "pip", "freeze", "--local"], text=True)
    say(f"installed {' '.join(listed.split())}")


if __name__ == "__main__":
    main()

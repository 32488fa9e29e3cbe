#!/usr/bin/env python3
"""Makes an environment of `make test-lowest`, with dependencies at their lowest declared versions.

It is a layer over the environment whose Python runs this, and keeps that one's torch and test
tools. The integrations get a separate layer, because they need newer versions of other packages.
"""

from __future__ import annotations

import argparse
import importlib.metadata
import tomllib
from pathlib import Path

from integrations_environment import make_layer
from packaging.requirements import Requirement
from setup_environment import ROOT, pip, say, stop
from write_lock import INTEGRATIONS


def lowest_pins(*, integrations: bool) -> list[str]:
    """Pins the lower bounds of the integrations, or of all other dependencies. Omits torch."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    lines = [] if integrations else project["dependencies"]
    for name, extra in project["optional-dependencies"].items():
        if (name in INTEGRATIONS) == integrations:
            lines += extra
    pins = set()
    for requirement in map(Requirement, lines):
        bounds = [x.version for x in requirement.specifier if x.operator in {">=", "=="}]
        if len(bounds) != 1:
            stop(f"{requirement} in pyproject.toml needs exactly one lower bound")
        if requirement.name != "torch":
            pins.add(f"{requirement.name}=={bounds[0]}")
    return sorted(pins)


def main() -> None:
    """Installs the pins into a new layer."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--venv", type=Path, required=True, help="folder of the layer; emptied")
    parser.add_argument("--integrations", action="store_true", help="lower only the integrations")
    args = parser.parse_args()
    pins = lowest_pins(integrations=args.integrations)
    say(f"installing {' '.join(pins)} into {args.venv}")
    pip(make_layer(args.venv), f"torch=={importlib.metadata.version('torch')}", *pins)


if __name__ == "__main__":
    main()

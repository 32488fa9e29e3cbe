#!/usr/bin/env python3
"""Prints the requirements of an image: ``image_requirements.py synchronizer`` or ``learner``.

They are the dependencies of pyproject.toml and some of its extras. requirements.lock, given to pip
as constraints, pins the versions. Needs nothing but the standard library.
"""

import argparse
import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
EXTRAS = ("fast", "parquet", "s3", "tokenizers")
OMITTED = {"synchronizer": {"matplotlib", "pyarrow", "torch"}, "learner": set()}
"""The dependencies that each image goes without."""


def image_requirements(image: str) -> list[str]:
    """Returns the requirements of an image, one per line of a file for pip."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    optional = project["optional-dependencies"]
    texts = [*project["dependencies"], *(text for extra in EXTRAS for text in optional[extra])]
    return [text for text in texts if re.split(r"[^\w.-]", text)[0] not in OMITTED[image]]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("image", choices=OMITTED)
    print("\n".join(image_requirements(parser.parse_args().image)))

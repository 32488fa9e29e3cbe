"""Installs each peer into a virtual environment of its own."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Final

import click

from scripts.setup_environment import probe_cpu_index

PEERS: Final = ("torchft", "hivemind")
_PYTHON: Final = "python3.13"
_HERE: Final = Path(__file__).parent

environments_option = click.option(
    "--environments",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    default=_HERE.parents[1] / ".peers",
    help="Folder of the peers' virtual environments.",
)


def lock_of(peer: str) -> Path:
    """The pins of a peer. A copy in its environment marks them as installed."""
    return _HERE / f"{peer}.lock"


def version_of(peer: str) -> str:
    """Name and version as pinned."""
    lines = lock_of(peer).read_text().splitlines()
    return next(x for x in lines if x.startswith(peer)).replace("==", " ")


def is_installed(environments: Path, peer: str) -> bool:
    """Whether an installation of the present pins was completed."""
    copy = environments / peer / lock_of(peer).name
    return copy.is_file() and copy.read_bytes() == lock_of(peer).read_bytes()


@click.command(help=__doc__)
@environments_option
def main(environments: Path) -> None:
    """Installs what is missing."""
    if (python := shutil.which(_PYTHON)) is None:
        raise click.ClickException(f"torchft has no build for a later Python; install {_PYTHON}")
    for peer in PEERS:
        folder = environments / peer
        if not is_installed(environments, peer):
            print(f"installing {peer} with a torch of its own: about 1 GB")
            pip = [str(folder / "bin/python"), "-m", "pip", "install", "-qq", "--no-compile"]
            if index := probe_cpu_index():
                pip += ["--extra-index-url", index]
            try:
                subprocess.run([python, "-m", "venv", folder], check=True)
                subprocess.run([*pip, "--requirement", lock_of(peer)], check=True)
            except subprocess.CalledProcessError as error:
                advice = "see above; its pins were made on x86-64"
                raise click.ClickException(f"{peer} is not in {folder}: {advice}") from error
            shutil.copy(lock_of(peer), folder)
        print(f"{version_of(peer)}: {folder}")


if __name__ == "__main__":
    main()

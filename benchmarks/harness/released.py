"""The source of the released commit, for benchmarks and tests that compare it with today's."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

COMMIT: Final = "ec0a359"
ROOT: Final = Path(__file__).resolve().parents[2]

_ARCHIVED: Final = (
    *("protos", "synchronizer_server", "learner_client", "diloco_fleet"),
    *("docs", "k8s", "pyproject.toml"),
)


def extract(folder: Path, commit: str | None = None, also: Sequence[str] = ()) -> None:
    """Writes the source of a commit, by default `COMMIT`, and the paths ``also`` into a folder.

    Raises:
        FileNotFoundError: git is missing, or this clone does not have the commit.
    """
    git = ["git", "-C", str(ROOT)]
    commit = commit or COMMIT
    # Without its own shared package, a later release would import today's.
    listing = [*git, "ls-tree", "--name-only", commit, "decoupled_diloco"]
    shared = subprocess.run(listing, capture_output=True, text=True, check=False).stdout.split()
    command = [*git, "archive", commit, *_ARCHIVED, *shared, *also]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        raise FileNotFoundError(archive.stderr.decode().strip())
    subprocess.run(["tar", "-xC", str(folder)], input=archive.stdout, check=True)


def import_variables(source: Path) -> dict[str, str]:
    """Environment variables that put a source tree before the installed packages.

    Tests and benchmarks, which the released tree lacks, still come from this checkout.
    Releases up to 0.4.0 keep `decoupled_diloco` in ``protos/``.
    """
    path = os.pathsep.join(map(str, [source, source / "protos", ROOT]))
    return {"PYTHONPATH": path, "PYTHONSAFEPATH": "1"}

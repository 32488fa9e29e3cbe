"""The source of a released commit, for benchmarks and tests that compare it with today's."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Final
from unittest import mock

import click

LATEST: Final = "bebd2650"
"""Release 0.8.0, with which the benchmarks compare."""
ROOT: Final = Path(__file__).resolve().parents[2]

_ARCHIVED: Final = (
    *("protos", "synchronizer_server", "learner_client", "diloco_fleet"),
    *("docs", "k8s", "pyproject.toml"),
)


def extract(folder: Path, commit: str, also: Sequence[str] = ()) -> None:
    """Writes the source of a commit and the paths ``also`` into a folder.

    Raises:
        FileNotFoundError: git is missing, or this clone does not have the commit.
    """
    git = ["git", "-C", str(ROOT)]
    # Without its own shared package, a later release would import today's.
    listing = [*git, "ls-tree", "--name-only", commit, "decoupled_diloco"]
    shared = subprocess.run(listing, capture_output=True, text=True, check=False).stdout.split()
    command = [*git, "archive", commit, *_ARCHIVED, *shared, *also]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        raise FileNotFoundError(archive.stderr.decode().strip())
    subprocess.run(["tar", "-xC", str(folder)], input=archive.stdout, check=True)


@contextmanager
def built(commit: str) -> Iterator[Path]:
    """Yields a temporary source tree of a commit, with its C kernels compiled.

    Raises:
        ClickException: this clone does not have the commit.
    """
    with tempfile.TemporaryDirectory(prefix=f"diloco-{commit}-") as name:
        try:
            extract(Path(name), commit, also=("setup.py", "README.md", "LICENSE"))
        except FileNotFoundError as error:
            why = f"cannot extract commit {commit} ({error}); run `git fetch --unshallow`"
            raise click.ClickException(why) from error
        command = [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"]
        subprocess.run(command, cwd=name, env=os.environ | {"REQUIRE_C_KERNELS": "1"}, check=True)
        yield Path(name)


def starting_from(source: Path) -> AbstractContextManager[object]:
    """Returns a context in which every new `Process` imports the product from a source tree."""
    return mock.patch.dict(os.environ, import_variables(source))


def import_variables(source: Path) -> dict[str, str]:
    """Environment variables that put a source tree before the installed packages.

    Tests and benchmarks, which the released tree lacks, still come from this checkout.
    Releases up to 0.4.0 keep `decoupled_diloco` in ``protos/``.
    """
    path = os.pathsep.join(map(str, [source, source / "protos", ROOT]))
    return {"PYTHONPATH": path, "PYTHONSAFEPATH": "1"}

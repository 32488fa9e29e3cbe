"""Runs commands and scripts with today's source or with that of a release."""

import contextlib
import json
import os
import platform
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

from benchmarks.harness.process import Process
from benchmarks.harness.released import ROOT, extract, import_variables

RELEASES = {
    "0.1.0": "ec0a359",
    "0.2.0": "491cb66",
    "0.3.0": "7cc3edb",
    "0.4.0": "a54f390",
    "0.5.0": "e8aff2eb",
    "0.6.0": "9ed2441e",
    "0.7.0": "bcb9e700",
    "0.8.0": "bebd2650",
}
"""The commit of each release."""
OLDEST, *_, NEWEST = RELEASES
NEWEST_WITH_RUN = "0.4.0"
"""The last release with stored weights of the shipped trainer, which take megabytes."""
FIRST_WITH_RECIPES = "0.6.0"
PATIENCE_S = 280.0


def releases_from(first: str, last: str = NEWEST) -> list[str]:
    """The releases from one to another, both included."""
    names = list(RELEASES)
    return names[names.index(first) : names.index(last) + 1]


def in_ci(*chosen: str, first: str = OLDEST, last: str = NEWEST) -> list:
    """Parameters for `releases_from`. Those not chosen run in the release tier."""
    return [
        pytest.param(x, marks=() if x in chosen else pytest.mark.release)
        for x in releases_from(first, last)
    ]


def resharding_cases(writers: Iterable[str]) -> list:
    """Pairs each writer of two shards' files with 2 and 3 shards. CI has the first and the last."""
    first, *_, last = writers = list(writers)
    marks = {(last, 2): (), (first, 3): pytest.mark.integration}
    return [
        pytest.param(writer, num_shards, marks=marks.get((writer, num_shards), pytest.mark.release))
        for writer in writers
        for num_shards in (2, 3)
    ]


def recorded(release: str) -> Path:
    """The folder with the files that a release wrote; see record.py."""
    return Path(__file__).with_name(RELEASES[release])


def readings_of(release: str) -> dict:
    """The values that a release read from its own files."""
    return json.loads((recorded(release) / "readings.json").read_text())


def released_surface() -> dict:
    """The names that the newest release's manual shows."""
    return json.loads((recorded(NEWEST) / "surface.json").read_text())


def pack(folder: Path, archive: Path, patterns: str = "*") -> None:
    """Writes the paths of a folder that match any of some patterns into a ``.tar.xz``."""
    with tarfile.open(archive, "w:xz") as tar:
        for path in sorted(x for pattern in patterns.split() for x in folder.glob(pattern)):
            tar.add(path, path.relative_to(folder), filter=anonymous)


def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    """An archive's member without its time and owner."""
    return member.replace(mtime=0, uid=0, gid=0, uname="", gname="", deep=False)


def unpack(archive: Path, folder: Path) -> dict:
    """Extracts an archive; returns its readings, the values that the writer read from its files."""
    with tarfile.open(archive) as tar:
        tar.extractall(folder, filter="data")
    return json.loads((folder / "readings.json").read_text())


@dataclass(frozen=True)
class Source:
    """A source tree whose programs run in this Python environment."""

    root: Path
    release: str | None = None

    def environment(self) -> dict[str, str]:
        """Variables that put this tree before the installed packages."""
        return os.environ | {
            **import_variables(self.root),
            "OMP_NUM_THREADS": "1",
            # The same kernels on every x86-64 processor, so that a recorded tape replays anywhere.
            "ATEN_CPU_CAPABILITY": "default",
            "MKL_CBWR": "COMPATIBLE",
        }

    @contextlib.contextmanager
    def start(self, module: str, *arguments: object, log: Path) -> Iterator[Process]:
        """Starts ``python -m module`` in the folder of its log, and kills it on exit."""
        command = [sys.executable, "-m", module, *arguments]
        log.unlink(missing_ok=True)
        with contextlib.ExitStack() as stack:
            yield Process(stack, command, log, self.environment(), cwd=log.parent)

    def run(self, module: str, *arguments: object, folder: Path) -> str:
        """Runs ``python -m module`` in a folder; asserts success and returns its output."""
        with self.start(module, *arguments, log=folder / "command.log") as process:
            return process.finish()


TODAY = Source(ROOT)


def extract_released(release: str, folder: Path) -> Source:
    """Writes a release's source from the git history into an existing folder.

    A release with recipes gets its C kernels, because its hub would not flatten without them.
    Earlier ones run with their NumPy kernels.

    Raises:
        FileNotFoundError: git is missing, or this clone does not have the commit.
    """
    if release in releases_from(FIRST_WITH_RECIPES):
        extract(folder, RELEASES[release], also=("setup.py", "README.md", "LICENSE"))
        # This gives the same bits, and compiles several times faster.
        setup = folder / "setup.py"
        setup.write_text(setup.read_text().replace('"-O3"', '"-O1"'))
        command = [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"]
        subprocess.run(command, cwd=folder, check=True)
    else:
        extract(folder, RELEASES[release])
    # A process reads its release from the first metadata on its path.
    metadata = folder / f"decoupled_diloco-{release}.dist-info" / "METADATA"
    metadata.parent.mkdir(exist_ok=True)
    metadata.write_text(f"Metadata-Version: 2.1\nName: decoupled-diloco\nVersion: {release}\n")
    return Source(folder, release)


def copy_of(release: str, name: str, folder: Path) -> Path:
    return shutil.copytree(recorded(release) / name, folder / name)


def is_platform(recorded: list[str]) -> bool:
    """Whether this is the machine and the release of torch of a recording, in any build."""
    machine, version = recorded
    return platform.machine() == machine and torch.__version__.startswith(version.split("+")[0])

"""File operations that work alike on a disk and in object storage. All raise ``DilocoError``."""

import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

from decoupled_diloco import presence
from decoupled_diloco.files import make_private_folder, storage_errors, write_file
from decoupled_diloco.storage import objects
from decoupled_diloco.values.urls import Url

Location = Path | Url


def with_ending(location: Location, ending: str) -> Location:
    """Appends text to a file's name."""
    return location.parent / (location.name + ending)


def exists(location: Location) -> bool:
    """Whether there is such a file."""
    if isinstance(location, Url):
        return objects.exists(location)
    with storage_errors(location, "reading"):
        return presence.is_file(location)


def names_in(folder: Location) -> list[str]:
    """Returns the names of a folder's files, or none if it does not exist."""
    if isinstance(folder, Url):
        return list(objects.sizes(folder))
    with storage_errors(folder, "listing"), contextlib.suppress(FileNotFoundError):
        return [path.name for path in folder.iterdir()]
    return []


def files_in(folder: Location) -> list[Location]:
    """Like `names_in`, with whole locations."""
    return [folder / name for name in names_in(folder)]


def folders_in(folder: Location) -> list[str]:
    """Returns the names of a folder's subfolders."""
    if isinstance(folder, Url):
        return objects.folders(folder)
    with storage_errors(folder, "listing"):
        return [path.name for path in folder.iterdir() if presence.is_dir(path)]


def make_parent(location: Location) -> None:
    """Creates the folder of a file."""
    if isinstance(location, Path):
        with storage_errors(location, "writing"):
            make_private_folder(location.parent)


def read_if_exists(location: Location) -> bytes | None:
    """Returns the contents of a small file, or None if there is none."""
    if isinstance(location, Url):
        return objects.read(location) if objects.exists(location) else None
    with storage_errors(location), contextlib.suppress(FileNotFoundError):
        return location.read_bytes()
    return None


def read_blocks(location: Location) -> Iterator[bytes]:
    """Yields the contents of a file."""
    if isinstance(location, Url):
        yield from objects.read_blocks(location)
    else:
        with storage_errors(location):
            yield from objects.blocks_of(location)


def read_start(location: Location, num_bytes: int) -> bytes:
    """Returns at most the first ``num_bytes`` of a file."""
    if isinstance(location, Url):
        return objects.read(location, 0, num_bytes)
    with storage_errors(location, "reading"), location.open("rb") as file:
        return file.read(num_bytes)


def write(location: Location, content: bytes) -> None:
    """Writes a small file atomically."""
    if isinstance(location, Url):
        objects.write(location, [content])
    else:
        write_file(location, content)


def remove(locations: Iterable[Location]) -> None:
    """Removes files in order. A missing one is no error."""
    for location in locations:
        if isinstance(location, Url):
            objects.remove([location])
        else:
            with storage_errors(location, "removing"):
                location.unlink(missing_ok=True)

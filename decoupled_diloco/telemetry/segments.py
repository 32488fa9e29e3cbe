"""Files that are rotated: a journal or a log, and the segments that hold its earlier bytes.

A segment is named after the offset at which it ends, as in ``learner-0.jsonl.33554500``. The newest
segment is never removed, so an offset keeps its meaning across rotations and restarts.
"""

import glob
import shutil
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class Segment(NamedTuple):
    """A file, and the offset after its last byte."""

    end: int
    path: Path


def split_name(name: str) -> tuple[str, int | None]:
    """Returns the name of the file that a segment came from, and its end; None for other files."""
    origin, _, suffix = name.rpartition(".")
    return (origin, int(suffix)) if suffix.isascii() and suffix.isdigit() else (name, None)


def segments_of(path: Path) -> list[Segment]:
    """Returns the segments of a file, oldest first."""
    found = []
    for candidate in path.parent.glob(f"{glob.escape(path.name)}.*"):
        origin, end = split_name(candidate.name)
        if origin == path.name and end is not None:
            found.append(Segment(end, candidate))
    return sorted(found)


def end_of(path: Path) -> int:
    """Returns the number of bytes that were ever written to a file; 0 if it does not exist."""
    return _last_end(segments_of(path)) + _size(path)


def move_to_segment(path: Path) -> None:
    """Renames a file to its next segment. Raises OSError."""
    path.rename(f"{path}.{end_of(path)}")


def copy_to_segment(path: Path) -> None:
    """Empties a file that another process appends to, and keeps its content as the only segment.

    Bytes that are written between the end of the copy and the truncation are lost.

    Raises:
        OSError: if the copy fails, the file is left as it was.
    """
    earlier = segments_of(path)
    temporary = path.with_name(f".{path.name}.tmp")
    try:
        with path.open("r+b") as file, temporary.open("wb") as copy:
            shutil.copyfileobj(file, copy)
            copy.flush()
            file.truncate(0)
            temporary.rename(f"{path}.{_last_end(earlier) + copy.tell()}")
    finally:
        temporary.unlink(missing_ok=True)
    for segment in earlier:
        segment.path.unlink(missing_ok=True)


def read_range(path: Path, start: int, stop: int) -> bytes:
    """Returns the bytes between two offsets, without those that are gone or cannot be read."""
    segments = segments_of(path)
    parts = [(end - _size(part), part) for end, part in segments]
    content = b""
    for begin, part in (*parts, (_last_end(segments), path)):
        position = max(start, begin)
        with suppress(OSError), part.open("rb") as file:
            file.seek(position - begin)
            content += file.read(max(stop - position, 0))
    return content


def _last_end(segments: list[Segment]) -> int:
    return segments[-1].end if segments else 0


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0

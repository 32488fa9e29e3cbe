"""Reads the journal of a process that may still be writing it."""

import functools
import json
from contextlib import suppress
from pathlib import Path
from typing import Any

Lines = list[dict[str, Any]]

# A wait reads the same journal twenty times a second, on the cores that the fleet needs.
_parse = functools.lru_cache(maxsize=8192)(json.loads)


def read_lines(path: Path, *kinds: str) -> Lines:
    """Returns the lines of these kinds, or all. They are cached, so do not change them.

    A missing file has no lines. Incomplete ones, such as the last of a killed process, are skipped.
    """
    try:
        text = path.read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError:
        return []
    lines = []
    for line in text.split("\n"):
        with suppress(ValueError):
            lines.append(_parse(line))
    return [line for line in lines if not kinds or line["kind"] in kinds]

"""Chooses the files of a user's project that belong in its image."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

_CODE: Final = frozenset({".py", ".sh", ".c", ".cc", ".cpp", ".cu", ".cuh", ".h", ".jinja"})
_SETTINGS: Final = frozenset({".yaml", ".yml", ".toml", ".json"})
_PACKAGING: Final = re.compile(r"requirements[\w.-]*\.txt|pyproject\.toml")
_CONFIGURATION: Final = re.compile(r"conf(ig(uration)?)?s?")
_ENVIRONMENTS: Final = frozenset({"pyvenv.cfg", "conda-meta"})
_SPECIAL: Final = re.compile(r"[*?\[\\]")


def allow_list(words: Iterable[str]) -> str:
    """Returns the lines of a .dockerignore that let in the working directory's code and settings.

    YAML and JSON may hold secrets too, so they count only if their name or folder says that they
    are configuration, or if they are among the command's ``words``. Each folder gets its own lines,
    because Docker's classic builder does not look for ``**`` within an excluded folder.
    """
    named = {Path(os.path.normpath(x.rpartition("=")[2])) for x in words}
    lines = set()
    for folder, folders, names in os.walk("."):
        if not _ENVIRONMENTS.isdisjoint((*folders, *names)) and folder != ".":
            folders.clear()
            continue
        folders[:] = [x for x in folders if not x.startswith(".") and x.isprintable()]
        is_configuration = any(map(_CONFIGURATION.fullmatch, Path(folder).parts))
        for path in (Path(folder, x) for x in names if x.isprintable()):
            is_settings = path.suffix in _SETTINGS
            if path.suffix in _CODE or (is_settings and is_configuration):
                lines.add(f"!{Path(_escaped(path.parent), f'*{path.suffix}')}")
            elif _PACKAGING.fullmatch(path.name) or (
                is_settings and (path in named or _CONFIGURATION.fullmatch(path.stem))
            ):
                lines.add(f"!{_escaped(path)}")
    return "\n".join(sorted(lines))


def _escaped(path: Path) -> str:
    """Docker's clients differ in their escapes, but all take ``?`` for any character."""
    return _SPECIAL.sub("?", str(path))

"""Chooses the files of a user's project that belong in its image."""

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from decoupled_diloco import presence

_CODE: Final = frozenset({".py", ".sh", ".c", ".cc", ".cpp", ".cu", ".cuh", ".h", ".jinja"})
_SETTINGS: Final = frozenset({".yaml", ".yml", ".toml", ".json"})
_PACKAGING: Final = re.compile(r"requirements[\w.-]*\.txt|pyproject\.toml")
_CONFIGURATION: Final = re.compile(r"conf(ig(uration)?)?s?")
_ENVIRONMENTS: Final = frozenset({"pyvenv.cfg", "conda-meta"})
_SPECIAL: Final = re.compile(r"[*?\[\\]")
_SECRET: Final = re.compile(
    rb"""PRIVATE\ KEY-----
    | (?: secret | passw(?:or)?d | (?:api|access|client|private|secret|wandb)[_-]?key(?:-data)?
        | (?:(?:access|api|auth|hf|hub|refresh)[_-]?|(?<![\w-]))token )
      (?: "\s*[:=]\s*" | '?[ \t]*[:=][ \t]*["']? ) (?!null|none|true|false) [\w/+]""",
    re.IGNORECASE | re.VERBOSE,
)
"""A key, or a setting that is named like a secret and has a literal value.

After a name in double quotes, only a string counts, because a vocabulary maps words to numbers.
"""


class ImageFiles(NamedTuple):
    """The lines of a .dockerignore, and why it keeps out files that the script may expect."""

    lines: str
    left_out: dict[Path, str]


def choose_files(words: Iterable[str]) -> ImageFiles:
    """Lets the working directory's code and settings into the image.

    YAML and JSON count only if their name or folder says that they are configuration, or if they
    are among the command's ``words``. Each is searched for secrets and listed by its name, so that
    no later file gets in unread. Each folder of code gets its own lines, because Docker's classic
    builder does not look for ``**`` within an excluded folder.

    Raises:
        OSError: a file of settings cannot be read.
    """
    named = {Path(os.path.normpath(x.rpartition("=")[2])) for x in words}
    lines = set()
    left_out = {}
    for folder, folders, names in os.walk("."):
        if not _ENVIRONMENTS.isdisjoint((*folders, *names)) and folder != ".":
            folders.clear()
            continue
        folders[:] = [x for x in folders if not x.startswith(".") and x.isprintable()]
        is_configuration = any(map(_CONFIGURATION.fullmatch, Path(folder).parts))
        for path in (Path(folder, x) for x in names if x.isprintable()):
            is_wanted = is_configuration or path in named or _CONFIGURATION.fullmatch(path.stem)
            is_settings = path.suffix in _SETTINGS and is_wanted and presence.is_file(path)
            if path.suffix in _CODE:
                lines.add(f"!{Path(_escaped(path.parent), f'*{path.suffix}')}")
            elif is_settings and _holds_secret(path):
                left_out[path] = "it seems to hold a secret; pass that in a variable or a mount"
            elif is_settings or _PACKAGING.fullmatch(path.name):
                lines.add(f"!{_escaped(path)}")
            elif path in named:
                left_out[path] = "it is neither code nor settings; mount it, or list it there"
    return ImageFiles("\n".join(sorted(lines)), left_out)


def _holds_secret(path: Path) -> bool:
    """Drops zero bytes before the search, so that it also works on a file in UTF-16."""
    return _SECRET.search(path.read_bytes().replace(b"\0", b"")) is not None


def _escaped(path: Path) -> str:
    """Docker's clients differ in their escapes, but all take ``?`` for any character."""
    return _SPECIAL.sub("?", str(path))

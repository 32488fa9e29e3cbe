"""Reads the small text files that users write."""

import re
import tomllib
from pathlib import Path
from typing import Any, Final

from decoupled_diloco import presence

_MAX_BYTES: Final = 1 << 20
_DEEP_KEY: Final = re.compile(
    r"""(?:^[ \t]*+\[*+|[{,])"""
    r"""(?:[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+\.){100}""",
    re.MULTILINE,
)
"""Found before parsing, because the parser's memory grows with the square of a key's depth."""


def read_text(path: Path) -> str:
    r"""Reads UTF-8, with or without a byte-order mark. Line ends become ``\n``.

    Raises:
        ValueError: with the reason, if the file is missing, large or in another encoding.
    """
    try:
        if path.stat().st_size > _MAX_BYTES or not presence.is_file(path):
            raise ValueError(f"it is not a regular file of at most {_MAX_BYTES} bytes")
        return path.read_text(encoding="utf-8-sig")
    except OSError as error:
        raise ValueError(error.strerror or str(error)) from error
    except UnicodeDecodeError as error:
        raise ValueError("it is in another encoding; save it as UTF-8") from error


def parse_toml(text: str) -> dict[str, Any]:
    """Parses TOML. Raises ValueError with the line and the column of a mistake."""
    if _DEEP_KEY.search(text):
        raise ValueError("tables are nested more than 100 deep")
    try:
        return tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise ValueError(
            f'{error}; write UTF-8 with each key once, as in name = "text", wait_s = "30s" or '
            "grace = false"
        ) from error

"""Escapes names and messages, so that Markdown shows them as text."""

import re
from typing import Final

from decoupled_diloco.text import printable

# An underscore between letters or digits starts no emphasis, and names are full of them.
_MARKUP: Final = re.compile(r"[\\`*\[\]$~]|(?<![^\W_])_|_(?![^\W_])")


def escaped(text: object) -> str:
    """Returns one line of Markdown that shows the text as it is."""
    line = _MARKUP.sub(r"\\\g<0>", _one_line(text))
    return line.replace("&", "&amp;").replace("<", "&lt;")


def inline_code(text: object) -> str:
    """Returns the text as inline code, fenced by more backticks than it has in a row."""
    line = _one_line(text)
    longest = max(map(len, re.findall(r"`+", line)), default=0)
    fence = "`" * (longest + 1)
    padding = " " if longest else ""
    return f"{fence}{padding}{line}{padding}{fence}" if line else ""


def _one_line(text: object) -> str:
    return printable(" ".join(str(text).split()))

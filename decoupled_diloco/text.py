"""Makes text from users, files and peers safe to show."""

import re
from typing import Final

MAX_OUTPUT_CHARS: Final = 2000
"""The most of a failed process's output that the status quotes."""


def printable(text: str) -> str:
    r"""Returns the text with control characters spelled out, such as ``\x1b``. Newlines stay."""
    if text.isprintable():
        return text
    return "".join(x if x.isprintable() or x == "\n" else ascii(x)[1:-1] for x in text)


def without_credentials(text: str) -> str:
    """Removes passwords and the query, which may hold a signature, from the URLs in a text."""
    return re.sub(r"(https?://[^\s?]*)\?\S*", r"\1", re.sub(r"://[^/\s]*:[^/\s]*@", "://", text))

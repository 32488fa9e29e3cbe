"""Makes text from users, files and peers safe to show."""

from __future__ import annotations


def printable(text: str) -> str:
    r"""Returns the text with control characters spelled out, such as ``\x1b``. Newlines stay."""
    if text.isprintable():
        return text
    return "".join(x if x.isprintable() or x == "\n" else ascii(x)[1:-1] for x in text)

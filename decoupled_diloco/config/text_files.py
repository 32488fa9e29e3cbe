"""Reads the text files that users write, as any editor saves them."""

from __future__ import annotations

import codecs
import re
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

_ENCODINGS: Final = {
    # UTF-32 comes first, because its little-endian mark begins with that of UTF-16.
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_MAX_BYTES: Final = 1 << 20
_DEEPEST: Final = 16
"""Maximum nesting of tables and lists. The parser does not limit dotted keys."""
_DEEP_KEY: Final = re.compile(
    r"""(?:^[ \t]*+\[*+|[{,])"""
    r"""(?:[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+\.){100}""",
    re.MULTILINE,
)
"""Found before parsing, because the parser's memory grows with the square of a key's depth."""

_TOML_HINTS: Final = (
    (r"\xa0", "replace the non-breaking space with a plain one"),
    (r"(?i)=\s*(false|no|off)\s*(#|$)", "write false, in lower case"),
    (r"(?i)=\s*(true|yes|on)\s*(#|$)", "write true, in lower case"),
    (r"[“”‘’]", "use straight quotes"),
    (r'=.*".*\\', "put text with backslashes in single quotes"),
    (r"""=\s*\[?\s*(?![-+\d.eE_]+\s*(#|$))[^\s"'\[{]""", "put text in quotes"),
    (r"^\s*[\w-]+\s*:", "write NAME = VALUE"),
)


def encoding_of(head: bytes) -> str:
    """Returns the codec for a file with these first bytes. It removes the byte-order mark."""
    return next((name for mark, name in _ENCODINGS.items() if head.startswith(mark)), "utf-8-sig")


def without_mark(content: bytes) -> bytes:
    """Returns text that has a byte-order mark as plain UTF-8, and anything else unchanged."""
    encoding = encoding_of(content)
    if encoding == "utf-8-sig":
        return content.removeprefix(codecs.BOM_UTF8)
    # Damaged content must stay invalid: an empty deny list, for example, would admit every peer.
    with suppress(UnicodeDecodeError):
        return content.decode(encoding).encode() or content
    return content


def read_text(path: Path) -> str:
    r"""Reads a small text file. Line ends become ``\n``.

    Raises:
        ValueError: with the reason, if the file is missing, large or in an unknown encoding.
    """
    try:
        if path.stat().st_size > _MAX_BYTES or not path.is_file():
            raise ValueError(f"it is not a regular file of at most {_MAX_BYTES} bytes")
        content = path.read_bytes()
        text = content.decode(encoding_of(content))
    except OSError as error:
        raise ValueError(error.strerror or str(error)) from error
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is in an unknown encoding; save it as UTF-8") from error
    if "\0" in text:
        raise ValueError("it holds NUL bytes; save it as UTF-8")
    return re.sub(r"\r\n?", "\n", text)


def parse_toml(text: str) -> dict[str, Any]:
    """Parses TOML. Keys come back in lower case, with underscores for hyphens.

    Raises:
        ValueError: with the offending line and, for a common mistake, its remedy.
    """
    if _DEEP_KEY.search(text):
        raise _too_deep()
    try:
        document: dict[str, Any] = _with_plain_keys(tomllib.loads(text), 0)
    except tomllib.TOMLDecodeError as error:
        raise ValueError(f"{error}{_explain(text, str(error))}") from error
    except RecursionError as error:
        raise _too_deep() from error
    return document


def _explain(text: str, message: str) -> str:
    match = re.search(r"at line (\d+)", message)
    line = text.split("\n")[int(match[1]) - 1] if match else text.rstrip().rpartition("\n")[2]
    is_syntax = not message.startswith("Cannot")  # as opposed to a key or table given twice
    hints = [hint for pattern, hint in _TOML_HINTS if is_syntax and re.search(pattern, line[:500])]
    shown = re.sub(r"://.*@", "://***@", line.strip())[:120]
    return f": `{shown}`" + (f"; {hints[0]}" if hints else "")


def _with_plain_keys(value: Any, depth: int) -> Any:  # noqa: ANN401 - any TOML value
    if not isinstance(value, dict | list):
        return value
    if depth >= _DEEPEST:
        raise _too_deep()
    if isinstance(value, list):
        return [_with_plain_keys(item, depth + 1) for item in value]
    table = {}
    for key, item in value.items():
        plain = key.strip().lower().replace("-", "_")
        if plain in table:
            raise ValueError(f"{plain} is given twice, in different spellings; remove one")
        table[plain] = _with_plain_keys(item, depth + 1)
    return table


def _too_deep() -> ValueError:
    return ValueError(f"tables and lists are nested more than {_DEEPEST} deep")

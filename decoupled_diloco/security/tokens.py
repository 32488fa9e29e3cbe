"""Bearer tokens, and the table of tokens that a synchronizer accepts.

The table holds only digests, so reading it does not reveal a usable token.
"""

import hashlib
import hmac
import re
import secrets
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import invalid
from decoupled_diloco.security.files import WatchedFiles
from decoupled_diloco.security.identity import Role, check_name, parse_typed_principal

_MIN_CHARACTERS: Final = 32
_MAX_CHARACTERS: Final = 512
_RANDOM_BYTES: Final = 32
_DIGEST: Final = re.compile(r"sha256:([0-9a-f]{64})", re.IGNORECASE | re.ASCII)

Table = dict[bytes, tuple[Role, str]]


def new_token() -> str:
    """Returns a cryptographically random token."""
    return secrets.token_urlsafe(_RANDOM_BYTES)


def table_line(role: Role, name: str, token: str) -> str:
    """Returns the table line that authorizes a token.

    Raises:
        UsageError: CONFIG_INVALID for an invalid name.
    """
    return f"{role}/{check_name(name)} sha256:{hashlib.sha256(token.encode()).hexdigest()}\n"


def read_token(content: bytes, path: Path) -> str:
    """Parses the contents of a token file.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    text = content.decode("ascii", errors="replace").strip()
    is_token = all(c.isalnum() or c in "-._~+/=" for c in text) and text.isascii()
    if not is_token or not _MIN_CHARACTERS <= len(text) <= _MAX_CHARACTERS:
        raise invalid(
            f"token_file {path} holds no token of {_MIN_CHARACTERS} to {_MAX_CHARACTERS} letters, "
            "digits and -._~+/=; `diloco certs token` makes one"
        )
    return text


class KnownTokens:
    """The tokens that a synchronizer accepts. The file is reloaded when it changes.

    A line is ``role/name sha256:DIGEST``; ``#`` begins a comment. A peer may have several tokens,
    which allows rotation.

    Raises:
        UsageError: CONFIG_INVALID, naming the line.
    """

    def __init__(self, path: Path) -> None:
        self._files = WatchedFiles([path], lambda contents: _read_table(contents[0], path))

    def owner(self, token: str) -> tuple[Role, str] | None:
        """See ``TokenRegistry``. Takes as long for a wrong token as for a right one."""
        digest = hashlib.sha256(token.encode(errors="replace")).digest()
        found = None
        for known, owner in self._files.current().items():
            if hmac.compare_digest(known, digest):
                found = owner
        return found


def _read_table(content: bytes, path: Path) -> Table:
    table: Table = {}
    for number, line in enumerate(content.decode(errors="replace").splitlines(), start=1):
        if not (words := line.partition("#")[0].split()):
            continue
        owner = parse_typed_principal(words[0])
        digest = _DIGEST.fullmatch(" ".join(words[1:]))
        if owner is None or digest is None:
            raise invalid(
                f"known_tokens {path}, line {number}: expected `role/name sha256:DIGEST`, as "
                "`diloco certs token` prints it"
            )
        if table.setdefault(key := bytes.fromhex(digest[1]), owner) != owner:
            raise invalid(
                f"known_tokens {path}, line {number}: the token already belongs to "
                f"{'/'.join(table[key])}"
            )
    return table

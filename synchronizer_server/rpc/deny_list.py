"""Refuses listed peers despite valid credentials, for example after a certificate is stolen."""

from collections.abc import Callable
from pathlib import Path

from decoupled_diloco.errors import DilocoError, Reason, invalid
from decoupled_diloco.security.files import WatchedFiles
from decoupled_diloco.security.identity import Identity, Role, parse_typed_principal


class DenyList:
    """Reads a file with one ``role/name`` per line, and reloads it when it changes.

    If the file becomes invalid, the previous list stays in force.

    Args:
        path: the file; ``#`` begins a comment.
        is_optional: whether the file may be missing, which denies no peer.

    Raises:
        UsageError: CONFIG_INVALID if the file cannot be read or has an invalid line.
    """

    def __init__(self, path: Path, *, is_optional: bool = False) -> None:
        self._files = WatchedFiles(
            [path], lambda contents: _read(contents[0], path), are_optional=is_optional
        )

    def check(self, identity: Identity) -> None:
        """Refuses a peer that is in the file.

        Raises:
            DilocoError: PERMISSION_DENIED.
        """
        if (identity.role, identity.name) in self._files.current():
            raise DilocoError(
                Reason.PERMISSION_DENIED,
                f"{identity} is denied by an operator (denied_file); give that machine another id, "
                "and a certificate or token of its own",
                identity=identity,
            )


def deny_list_of(path: Path | None, cert: Path | None) -> Callable[[Identity], None] | None:
    """Returns the check of a given file, or else of ``denied`` beside the server's certificate."""
    if path is not None:
        return DenyList(path).check
    return None if cert is None else DenyList(cert.with_name("denied"), is_optional=True).check


def _read(content: bytes, path: Path) -> frozenset[tuple[Role, str]]:
    denied = set()
    for number, line in enumerate(content.decode(errors="replace").splitlines(), start=1):
        principal = line.partition("#")[0].strip()
        if not principal:
            continue
        named = parse_typed_principal(principal)
        if named is None:
            raise invalid(
                f"denied_file {path}, line {number} is {principal[:80]!r}: give role/name, as "
                "learner/learner-3"
            )
        denied.add(named)
    return frozenset(denied)

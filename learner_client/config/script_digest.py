"""Tells one training script from another, so that a changed one cannot pass for the run's."""

import contextlib
import functools
import hashlib
import inspect
import re
import sys
import sysconfig
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from decoupled_diloco import presence

_DIGEST_BYTES: Final = 6
_CONFIGURATION: Final = (".yaml", ".yml", ".toml", ".json", ".py")
_MAX_FILE_BYTES: Final = 1 << 20
_INSTALLED: Final = frozenset({"site-packages", "dist-packages"})
_NOT_THE_USERS: Final = frozenset(
    {"decoupled_diloco", "learner_client", "synchronizer_server", "diloco_fleet", "sitecustomize"}
)


def script_digest(own_words: Iterable[str]) -> str:
    """Returns a hash of the script, its own modules, its arguments and the settings files in them.

    Args:
        own_words: text in the arguments that belongs to this learner and not to the script.
    """
    arguments = "\0".join(sys.argv[1:])
    for word in own_words:
        # The id "a" is not in `--batch`, nor "0" in `0.01`. Each site would hash other remains.
        arguments = re.sub(rf"(?<![^\W_])(?<!\d\.){re.escape(word)}(?![^\W_]|\.\d)", "", arguments)
    digest = hashlib.sha256(_code_digest() + arguments.encode(errors="replace"))
    for path in (x.rpartition("=")[2] for x in sys.argv[1:]):
        if path.endswith(_CONFIGURATION):
            digest.update(_read(path))
    return digest.digest()[:_DIGEST_BYTES].hex()


@functools.cache  # Modules that the script imports later must not change it.
def _code_digest() -> bytes:
    """Hashes the modules of the script's own package, and all that are not installed."""
    spec = getattr(sys.modules.get("__main__"), "__spec__", None)
    own = {"__main__", spec.name.partition(".")[0] if spec else ""}
    standard = sysconfig.get_path("stdlib")
    digest = hashlib.sha256()
    for name, module in sorted(sys.modules.copy().items()):
        package = name.partition(".")[0]
        path = str(inspect.getattr_static(module, "__file__", ""))  # It loads no lazy module.
        is_library = path.startswith(standard) or not _INSTALLED.isdisjoint(path.split("/"))
        is_users = package in own or not (is_library or package in _NOT_THE_USERS)
        if is_users and path.endswith(".py"):
            digest.update(_read(path))
    return digest.digest()


def _read(path: str) -> bytes:
    with contextlib.suppress(OSError, ValueError):
        if presence.is_file(Path(path)):  # A pipe would block, and lose its content.
            with open(path, "rb") as file:
                return file.read(_MAX_FILE_BYTES)
    return b""

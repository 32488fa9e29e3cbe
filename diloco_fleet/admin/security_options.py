"""Reads a command's connection security from its flags, or else from the environment."""

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from decoupled_diloco import presence
from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.config.loading import ENV_PREFIX, click_options, load_settings
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.security.settings import SecuritySettings

security_options = click_options(SecuritySettings)
"""Adds ``--tls-cert`` and the other `SecuritySettings` options to a command."""

_NAMES: Final = tuple(setting.name for setting in settings_of(SecuritySettings))


def security_of(flags: Mapping[str, Any], *, is_run_dir: bool) -> Security:
    """Returns how a command's connections are protected.

    Args:
        flags: parameters of the command line by name.
        is_run_dir: whether the fleet was found through a local run directory. Such a fleet uses
            plaintext on loopback, so the environment is ignored.

    Raises:
        UsageError: CONFIG_CONFLICT, CONFIG_INVALID.
    """
    if is_run_dir:
        given = [name for name in _NAMES if flags.get(name) is not None and name != "insecure"]
        if given:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"{given[0]} is given without an address: fleets of `diloco run` use plaintext "
                "within this machine; give --address",
            )
        return PLAINTEXT
    variables = {ENV_PREFIX + name.upper() for name in _NAMES}
    environ = {key: value for key, value in os.environ.items() if key in variables}
    return load_settings(SecuritySettings, flags=flags, environ=environ).value.security()


@contextmanager
def or_operator(given: Security, fetch: Callable[[Path], None]) -> Iterator[Security]:
    """Yields the security that the user has chosen, or else the fleet's own operator's.

    Args:
        given: from `security_of`.
        fetch: puts tls.crt, tls.key and ca.crt into a private folder, if the fleet has them.
    """
    if given.is_tls or given.insecure:
        yield given
        return
    with TemporaryDirectory(prefix="diloco-operator-") as name:
        folder = Path(name)
        fetch(folder)
        cert, key, ca = (folder / file for file in ("tls.crt", "tls.key", "ca.crt"))
        yield Security(cert=cert, key=key, ca=ca) if presence.exists(key) else given

"""The ``DILOCO_*`` variables through which a launcher gives a script its defaults and its link."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from decoupled_diloco.config.fields import choice, same_as, setting, settings_of
from decoupled_diloco.config.loading import ENV_PREFIX, load_settings, variable_of, variables_for
from decoupled_diloco.errors import conflict, invalid
from decoupled_diloco.security.settings import SecuritySettings
from decoupled_diloco.settings import RunSettings
from learner_client.config.settings import ClientSettings

# Names that an island's ranks share with the ``diloco-learner train`` of their machine.
LAUNCHER_VARIABLE: Final = "_DILOCO_LAUNCHER"
"""Holds the name of the launcher's abstract Unix socket, a colon, and the token that it expects."""

MAX_NODES_VARIABLE: Final = "_DILOCO_MAX_NODES"
"""Holds the island's full number of nodes, if it may train on fewer."""

HELLO: Final = b"h"
"""Follows the token in a rank's first message. The rank stays connected until its process ends."""
TO_ROOT: Final = b"r"
"""Follows the token in a message that carries a connection to the machine of rank 0."""
FROM_ROOT: Final = b"o"
"""Follows the token in a message that carries a connection from rank 0 to another machine."""

LINKED_KEY: Final = "diloco-machines-are-linked"
"""Marks the rendezvous store of an island that ends as one, and so admits no replacement."""

_FLEET_ARGUMENTS: Final = ("address", "learner_id", "run_id", "security", "_connect")
_FLEET_SETTINGS: Final = (
    *("learner_id", "run_id", "site", "checkpoints", "snapshots", "resume_from"),
    *(field.name for field in settings_of(SecuritySettings)),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptSettings(ClientSettings):
    """Settings that ``Learner`` reads from the environment when an argument is omitted."""

    address: str = same_as(ClientSettings, "address", default="")
    frozen_weights: str = choice("auto", "auto, shared, fixed or local: see Learner")
    tokens_per_sample: str = setting(
        "", "for a trainer: a number, or the keys of the tensors in a batch that hold its tokens"
    )

    def required(self, name: str) -> str:
        """Returns ``address`` or ``learner_id``, which have no default.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` if the variable is not set.
        """
        value: str = getattr(self, name)
        if not value:
            raise conflict(
                f"the learner has no {name}; start the script with `diloco run -- python "
                f"SCRIPT`, set {variable_of(name)}, or pass {name}=...; to train alone, "
                'pass mode="local"'
            )
        return value


def choose_mode(arguments: Mapping[str, Any]) -> str:
    """Returns the ``mode`` of a learner with these arguments: local, unless it belongs to a fleet.

    Any sign of a fleet counts, even without an address. A site whose address was forgotten must
    fail instead of training alone.
    """
    if (mode := arguments.get("mode")) is not None:
        return str(mode)
    environ = arguments.get("_environ")
    environ = os.environ if environ is None else environ
    is_in_fleet = (
        any(arguments.get(name) for name in _FLEET_ARGUMENTS)
        or arguments.get("settings") is not None  # They are refused without mode="local".
        or isinstance(environ, ClientSettings)
        or f"{ENV_PREFIX}ADDRESS" in environ  # An empty one comes from an unset shell variable.
        or any(environ.get(variable_of(name)) for name in _FLEET_SETTINGS)
    )
    return "fleet" if is_in_fleet else "local"


def local_settings(
    mode: str, settings: RunSettings | None, *, is_alone: bool = False
) -> RunSettings | None:
    """Returns the settings of a local run, or None in fleet mode.

    A script that ``is_alone`` without having asked for that sets its own length, as in a fleet.

    Raises:
        UsageError: ``CONFIG_INVALID`` for another mode, ``CONFIG_CONFLICT`` for settings that
            this mode cannot honour.
    """
    if mode not in ("fleet", "local"):
        raise invalid(f"mode is {mode!r}; one of fleet, local")
    if settings is None:
        alone = RunSettings(num_learners=1, data_mode="shards", epochs=int(is_alone))
        return alone if mode == "local" else None
    if mode == "fleet":
        raise conflict('settings are for mode="local"; give those of a fleet to its synchronizer')
    return replace(settings, data_mode="shards")  # It has no leader to lease from.


def read_environment(environ: Mapping[str, str], **arguments: object) -> ScriptSettings:
    """Reads the library's variables. Empty ones count as unset.

    Other ``DILOCO_*`` variables are ignored, because the script may define its own.
    ``arguments`` that are not None take precedence.

    Raises:
        UsageError: ``CONFIG_INVALID``, naming the variable.
    """
    given = variables_for(ScriptSettings, environ)
    given |= {variable_of(k): str(x) for k, x in arguments.items() if x is not None}
    return load_settings(ScriptSettings, flags={}, environ=given).value

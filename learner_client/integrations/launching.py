"""The variables with which a launcher makes an unchanged script join the run."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from decoupled_diloco.config.loading import ENV_PREFIX


def integration_variables(integration: str, environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables to add to a command's ``environ``; none without an integration."""
    if not integration:
        return {}
    folders = (str(Path(__file__).with_name("startup")), environ.get("PYTHONPATH"))
    return {
        f"{ENV_PREFIX}INTEGRATION": integration,
        "PYTHONPATH": os.pathsep.join(filter(None, folders)),
    }

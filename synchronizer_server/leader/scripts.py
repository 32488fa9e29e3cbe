"""Remembers which scripts a run has trained with, so that a changed one cannot deliver its model.

Every record names the global step at which each script first joined. A script has taken part once a
later round is committed. Until then, the learner refuses to end without a step of its own.
"""

from dataclasses import replace
from typing import Final

from synchronizer_server.core.state import CoreState

_MAX_SCRIPTS: Final = 64
_MAX_CHARACTERS: Final = 16


def record_script(state: CoreState, script: str) -> bool:
    """Notes a joining script's digest. Returns whether only other scripts have trained the run.

    That is never so for the shipped trainer, whose settings the run stores, or for a run whose
    rounds were all committed before it knew any script.
    """
    if not script or state.settings.trainer_json:
        return False
    script = script[:_MAX_CHARACTERS]
    joined_at = dict(state.extensions.scripts)
    trained = {name for name, step in joined_at.items() if step < state.committed}
    joined_at.setdefault(script, state.committed)
    state.extensions = replace(state.extensions, scripts=tuple(joined_at.items())[-_MAX_SCRIPTS:])
    return bool(trained) and script not in trained

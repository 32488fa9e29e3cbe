"""Guesses about what a script means. Neither the session nor the services import them.

Each module that `GUESSES` names has one `Guess` class, such as ``ScriptEnding`` in
``script_ending``. It is imported only if it is selected.
"""

from __future__ import annotations

import importlib
from collections.abc import Collection

from learner_client.config.automatic import GUESSES
from learner_client.services.script import Guess

_BUILT_IN = (
    "trainer_stages",
    "fine_tuning",
    "schedule_length",
    "data_by_steps",
    "similar_data",
    "double_skip",
    "weight_copies",
    "undone_updates",
    "script_ending",
    "skipped_steps",
    "stale_weights",
)


def guesses_among(names: Collection[str]) -> list[type[Guess]]:
    """Returns the classes of the selected guesses, in the order in which their hooks run."""
    return [_class_of(name) for name in GUESSES if name in names and name not in _BUILT_IN]


def _class_of(name: str) -> type[Guess]:
    module = importlib.import_module(f"{__name__}.{name}")
    found: type[Guess] = getattr(module, name.title().replace("_", ""))
    return found

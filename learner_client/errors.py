"""The errors that the library raises.

    DilocoError                 base class: ``reason`` (stable code), ``message``, ``details``
      UsageError (ValueError)   the user's mistake: settings, arguments, the model

``learner.step`` raises only errors that end this process's training. These are FENCED (another
process joined under the same learner id) and permanent rejections, such as LAYOUT_MISMATCH after
the run at the address was replaced. Transient errors are logged and counted instead.
"""

import importlib
from collections.abc import Sequence
from typing import Any

from decoupled_diloco.errors import DilocoError, Reason, UsageError, invalid

__all__ = ["DilocoError", "Reason", "UsageError"]


def some_of(names: Sequence[str]) -> str:
    """Joins the first three names for a message and counts the rest."""
    shown = ", ".join(names[:3])
    return shown if len(names) <= 3 else f"{shown} and {len(names) - 3} more"


def import_extra(name: str, needed_by: str, alternative: str = "") -> Any:  # noqa: ANN401
    """Imports an optional package. Raises UsageError (CONFIG_INVALID) if it is not installed."""
    try:
        return importlib.import_module(name)
    except ImportError as error:
        why = f"{needed_by} needs the Python package {name}: pip install {name}{alternative}"
        raise invalid(why) from error

"""Errors as users of the library meet them.

    DilocoError                 root: ``reason`` (stable code), ``message``, ``details``
      UsageError (ValueError)   the user's mistake: settings, arguments, the model

``learner.step`` raises only what ends the training of this process: FENCED (another process took
over the learner id) and refusals that no waiting heals, such as LAYOUT_MISMATCH after the run
behind the address was replaced. Whatever heals by itself is logged and counted instead.
"""

from __future__ import annotations

from collections.abc import Sequence

from decoupled_diloco.errors import DilocoError, Reason, UsageError

__all__ = ["DilocoError", "Reason", "UsageError"]


def some_of(names: Sequence[str]) -> str:
    """The first few of many names, for a message."""
    shown = ", ".join(names[:3])
    return shown if len(names) <= 3 else f"{shown} and {len(names) - 3} more"

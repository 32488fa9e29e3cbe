"""Reads a command that is given as one line of text."""

import shlex

from decoupled_diloco.errors import Reason, UsageError


def split_command(text: str) -> tuple[str, ...]:
    """Splits a command into words as a shell does, but expands nothing.

    Raises:
        UsageError: CONFIG_INVALID for an unclosed quotation.
    """
    try:
        return tuple(shlex.split(text))
    except ValueError as error:
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"command {text!r} cannot be split into words ({error}); quote it as for a shell",
        ) from error

"""Skips tests that need an optional program, such as helm or promtool."""

from __future__ import annotations

import shutil

import pytest


class MissingProgram(pytest.skip.Exception):
    """Skips a test. It is raised where the program is used, so that every module can be imported.

    conftest.py turns it into a failure in a fast test.
    """


def require(program: str, remedy: str) -> None:
    """Skips the current test unless a program is on the PATH."""
    if shutil.which(program) is None:
        raise MissingProgram(f"{program} is not on PATH; {remedy}")

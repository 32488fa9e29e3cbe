"""Checks errors, log lines and output by their reason codes and values, so wording may change."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from decoupled_diloco.errors import DilocoError, Reason


def mentions(text: str, *values: object) -> bool:
    """Whether a text contains the values in this order. None may be part of a word or number."""
    whole = (rf"(?<!\w)(?<!\d[.,]){re.escape(str(value))}(?!\w|[.,]\d)" for value in values)
    return re.search(".*".join(whole), text, re.DOTALL) is not None


def lines_mention(lines: list[str], *rows: tuple[object, ...]) -> bool:
    """Whether there is one line for each row, and it `mentions` that row's values."""
    return len(lines) == len(rows) and all(
        mentions(line, *row) for line, row in zip(lines, rows, strict=True)
    )


def numbers(text: str) -> list[float]:
    """Returns the numbers in a text that are not part of a name."""
    found = re.findall(r"(?<![\w.-])\d+(?:,\d{3})*(?:\.\d+)?(?!\w)", text)
    return [float(x.replace(",", "")) for x in found]


def log_lines(caplog: pytest.LogCaptureFixture, level: int, *values: object) -> list[str]:
    """Returns the log messages of a level that mention the values."""
    messages = (x.getMessage() for x in caplog.records if x.levelno == level)
    return [x for x in messages if mentions(x, *values)]


@contextmanager
def raises(
    reason: Reason, *values: object, kind: type[DilocoError] = DilocoError
) -> Iterator[pytest.ExceptionInfo[DilocoError]]:
    """Like ``pytest.raises``, for an error with a reason whose message `mentions` the values."""
    with pytest.raises(kind) as caught:
        yield caught
    assert caught.value.reason is reason, caught.value
    assert mentions(caught.value.message, *values), caught.value

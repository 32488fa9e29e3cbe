"""The file that holds a run's curves, in a store and in its snapshots."""

import math
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from decoupled_diloco import presence
from decoupled_diloco.errors import UsageError
from decoupled_diloco.files import storage_errors
from decoupled_diloco.storage.records import corrupt, read_file, require_keys
from decoupled_diloco.storage.store_format import CHRONICLE_FILE, STORE_FORMAT, seal, unseal
from decoupled_diloco.values.curves import MAX_NAMES, Curve, Curves, Point, check_names

_GAPS: Final = "rounds without a finite training loss"
"""The gaps are stored as this evaluation, the only kind of curve in which 0.8.0 accepts a NaN."""


def encode_curves(curves: Curves) -> bytes:
    """Returns the bytes of the file."""
    named = {**curves.evaluations, _GAPS: curves.gaps}
    return seal(
        {
            "format": STORE_FORMAT,
            "term": curves.term,
            "restored_term": curves.restored_term,
            "losses": curves.losses,
            "evaluations": [[name, rows_of(curve)] for name, curve in named.items() if curve],
        }
    )


def rows_of(curve: Curve) -> list[tuple[int, int, float | None]]:
    """Returns global step, tokens and value of each point. JSON has no NaN, which becomes None."""
    return [(x.global_step, x.num_tokens, None if math.isnan(x.value) else x.value) for x in curve]


def read_curve_files(path: Path) -> Curves:
    """Reads a file of curves, and the chronicle beside it if there is one.

    Raises:
        DilocoError: STORE_CORRUPT, STORE_TOO_NEW or STORAGE_FAILED.
    """
    beside = path.with_name(CHRONICLE_FILE)
    with storage_errors(path, "reading"):
        chronicle = beside.read_bytes() if presence.exists(beside) else b""
        return replace(read_file(path, decode_curves), chronicle=chronicle)


def decode_curves(data: bytes) -> Curves:
    """Validates the bytes of the file.

    Raises:
        DilocoError: STORE_CORRUPT, STORE_TOO_NEW.
    """
    content = require_keys(unseal(data), {"term", "restored_term", "losses", "evaluations"})
    try:
        named = {name: _curve(rows) for name, rows in content["evaluations"]}
        curves = Curves(
            term=_count(content["term"]),
            restored_term=_count(content["restored_term"]),
            losses=_curve(content["losses"]),
            gaps=named.pop(_GAPS, ()),
            evaluations=named,
        )
        check_names(curves.evaluations)
    except (ValueError, TypeError, OverflowError, UsageError) as error:
        raise corrupt(f"its curves are malformed ({error})") from error
    if len(curves.evaluations) > MAX_NAMES:
        raise corrupt(f"its curves have more than {MAX_NAMES} names")
    if not all(curves.evaluations.values()) or any(math.isnan(x.value) for x in curves.losses):
        raise corrupt("its curves lack values")
    return curves


def _curve(rows: list[list[Any]]) -> Curve:
    curve = tuple(_point(*row) for row in rows)
    if any(a.global_step >= b.global_step for a, b in pairwise(curve)):
        raise ValueError("the steps do not ascend")
    return curve


def _point(step: object, num_tokens: object, value: object, num_rounds: object = 1) -> Point:
    if not isinstance(value, float | int | None):
        raise TypeError("a value is no number")
    number = math.nan if value is None else float(value)
    return Point(_count(step), _count(num_tokens), number, _count(num_rounds, least=1))


def _count(value: object, least: int = 0) -> int:
    if type(value) is not int or not least <= value < 1 << 63:
        raise ValueError("a number is out of range")
    return value

"""The names of a learner's automatic behaviors, and the setting that selects them.

docs/automatic.md describes each one.
"""

import difflib
from collections.abc import Iterable
from typing import Final

from decoupled_diloco.errors import UsageError, invalid

SERVICES: Final = ("signals", "watchdog", "data_position")

CHECKS: Final = ("stale_weights", "undone_updates", "weight_copies", "equal_replicas")
"""They protect the model, so every level includes them."""

GUESSES: Final = (
    "script_ending",
    "similar_data",
    "data_by_steps",
    "double_skip",
    "schedule_length",
    "fine_tuning",
    "trainer_stages",
    *CHECKS,
    "frozen_changes",
    "same_batches",
    "skipped_steps",
)
"""The other names that are accepted. Only those in `BEHAVIORS` have an effect."""

BEHAVIORS: Final = (*SERVICES, "same_batches", *CHECKS)

_LEVELS: Final = {"all": BEHAVIORS, "declared": BEHAVIORS, "none": CHECKS}
_MISTAKES: Final = {"true": "all", "on": "all", "false": "none", "off": "none"}


def select(items: str | Iterable[str], base: Iterable[str] = BEHAVIORS) -> frozenset[str]:
    """Returns the names that a value of ``automatic`` selects.

    Args:
        items: levels, ``+NAME`` and ``-NAME``, in a list or separated by commas. They apply in
            their order. An empty list means ``none``.
        base: the names before the first item.

    Raises:
        UsageError: ``CONFIG_INVALID`` for any other item.
    """
    if not isinstance(items, Iterable):
        raise _invalid(items, str(items).lower())
    text = items if isinstance(items, str) else ",".join(map(str, items)) or "none"
    names = set(base)
    for item in text.lower().replace(",", " ").split():
        sign = item[0]
        name = item[1:].replace("-", "_")
        if item in _LEVELS:
            names = set(_LEVELS[item])
        elif sign == "+" and name in (*SERVICES, *GUESSES):
            names.add(name)
        elif sign == "-" and name in (*SERVICES, *GUESSES):
            names.discard(name)
        else:
            raise _invalid(text, item)
    return frozenset(names.intersection(BEHAVIORS))


def describe(names: frozenset[str]) -> str:
    """Returns the shortest value of ``automatic`` that selects these names."""
    level = min(_LEVELS, key=lambda x: len(names.symmetric_difference(_LEVELS[x])))
    changed = (x for x in BEHAVIORS if (x in names) != (x in _LEVELS[level]))
    return ",".join([level, *(f"{'+' if x in names else '-'}{x}" for x in changed)])


def _invalid(value: object, item: str) -> UsageError:
    word = _MISTAKES.get(item, item.lstrip("+-"))
    close = difflib.get_close_matches(word, [*_LEVELS, *BEHAVIORS], n=1)
    if item.startswith(tuple(f"{level}{sign}" for level in _LEVELS for sign in "+-")):
        remedy = "separate the entries with commas, as in all,-signals"
    elif not close:
        remedy = f"give all or none, and then +NAME or -NAME for any of: {', '.join(BEHAVIORS)}"
    elif close[0] in _LEVELS:
        remedy = f"did you mean {close[0]}?"
    else:
        remedy = f"write +{close[0]} to add that behavior, or -{close[0]} to remove it"
    return invalid(f"automatic is {value!r}; {remedy}", setting="automatic")

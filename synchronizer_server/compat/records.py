"""Converts a round record of format 3, which releases up to 0.8.0 wrote, to format 4.

Format 3 lacks the keys ``accounts`` and ``extensions``. From release 0.5.0 on, their content is in
``tokens_processed_by_learner``, under names with a space, which no learner id has:

- ``"learner-0 discarded"`` has a figure of an account as its number.
- ``"learner-0 marks 52,7,360,1 53,7,364,0"`` spells out the marks of an account.
- ``"run extensions {...}"`` spells out the JSON of the extensions.
"""

import re
from typing import Final

from synchronizer_server.core.records import AccountRecord
from synchronizer_server.core.strict_json import corrupt, form_of, strict_json, take

_TOKENS: Final = "tokens_processed_by_learner"
_WHERE: Final = f"record.{_TOKENS}"
_EXTENSIONS_PREFIX: Final = "run extensions "
_MARK: Final = re.compile(r"(?:[0-9]{1,19},){3}[01]")


def upgrade_format_3(fields: dict[str, object]) -> dict[str, object]:
    """Returns the JSON object of a record in format 4. Raises ``STORE_CORRUPT``."""
    if unknown := fields.keys() & {"accounts", "extensions"}:
        raise corrupt("record", f"unknown key {min(unknown)!r}")
    tokens: dict[str, int] = {}
    figures: dict[str, dict[str, object]] = {}
    extensions: object = {}
    for key, number in take(fields, _TOKENS, form_of(dict), "record").items():
        learner_id, _, name = key.partition(" ")
        kind, *marks = name.split(" ")
        if key.startswith(_EXTENSIONS_PREFIX):
            extensions = strict_json(key.removeprefix(_EXTENSIONS_PREFIX), _WHERE)
        elif kind == "marks":
            figures.setdefault(learner_id, {})[kind] = list(map(_upgrade_mark, marks))
        elif name in AccountRecord._fields:
            figures.setdefault(learner_id, {})[name] = number
        else:
            tokens[key] = number
    empty = form_of(AccountRecord).write(AccountRecord())
    accounts = {learner_id: empty | own for learner_id, own in figures.items()}
    return {**fields, _TOKENS: tokens, "accounts": accounts, "extensions": extensions}


def _upgrade_mark(text: str) -> dict[str, object]:
    if not _MARK.fullmatch(text):
        raise corrupt(_WHERE, f"{text[:80]!r} is no mark")
    local_step, lease_id, position, has_reached = map(int, text.split(","))
    return {
        "local_step": local_step,
        "lease_id": lease_id,
        "position": position,
        "has_reached": bool(has_reached),
        "named": None,
    }

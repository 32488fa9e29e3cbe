"""Format 3 of a round record, the only one that releases up to 0.6.0 read.

It lacks the keys ``accounts`` and ``extensions``, and those releases refuse an unknown key. A run
that they could continue is still written in it, so that a fleet can be upgraded one process at a
time. The newer data is then stored in ``tokens_processed_by_learner``, under names such as
``"learner-0 discarded"``. No learner id has a space, so those releases never look such names up.

Release 0.5.0 adds up the numbers whose names it does not know, so other values are spelled out in a
name whose number is 0: ``"learner-0 marks 52,7,360,1 53,7,364,0"``. The unnamed source's seed is
stored there too, because it must be committed, replicated and restored together with the leases.

Records of release 0.5.0 have no marks, and earlier records have no accounts at all.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any, Final

from decoupled_diloco.values.canonical import canonical_json
from synchronizer_server.core.compat.single_source import load_sources
from synchronizer_server.core.data.records import MarkRecord
from synchronizer_server.core.extensions import Extensions
from synchronizer_server.core.records import AccountRecord, RoundRecord
from synchronizer_server.core.strict_json import corrupt, form_of, strict_json

COMPATIBLE_FORMAT: Final = 3

_EXTENSIONS_PREFIX: Final = "run extensions "
_WHERE: Final = "record.tokens_processed_by_learner"
_MARK_TEXT: Final = "{local_step},{lease_id},{position},{has_reached:d}"
_MARK: Final = re.compile(r"(?:[0-9]{1,19},){3}[01]")


def fits_format_3(record: RoundRecord) -> bool:
    """Whether a release that drops the record's extensions still continues the run correctly."""
    default, *named = load_sources(record.data, (), record.extensions)
    return default.source.has_plain_order and not (named or record.extensions.unknown)


def write_format_3(fields: dict[str, Any]) -> dict[str, Any]:
    """Moves the accounts and the extensions into the map in which format 3 stores them."""
    processed = fields["tokens_processed_by_learner"]
    for learner_id, figures in fields.pop("accounts").items():
        if marks := [_MARK_TEXT.format_map(mark) for mark in figures.pop("marks")]:
            processed[" ".join([learner_id, "marks", *marks])] = 0
        for name, number in figures.items():
            processed[f"{learner_id} {name}"] = number
    if extensions := fields.pop("extensions"):
        processed[_EXTENSIONS_PREFIX + canonical_json(extensions)] = 0
    return fields


def read_format_3(fields: dict[str, object]) -> RoundRecord:
    """Reads what `write_format_3` returned. Raises ``STORE_CORRUPT``."""
    newer: dict[str, object] = {"accounts": {}, "extensions": {}}
    if unknown := fields.keys() & newer.keys():
        raise corrupt("record", f"unknown key {min(unknown)!r}")
    record: RoundRecord = form_of(RoundRecord).read(fields | newer, "record")
    extensions = record.extensions
    processed: dict[str, int] = {}
    figures: dict[str, dict[str, Any]] = {}
    for key, number in record.tokens_processed_by_learner.items():
        learner_id, _, name = key.partition(" ")
        kind, *marks = name.split(" ")
        if key.startswith(_EXTENSIONS_PREFIX):
            text = key.removeprefix(_EXTENSIONS_PREFIX)
            extensions = Extensions.read_json(strict_json(text, _WHERE), _WHERE)
        elif kind == "marks":
            figures.setdefault(learner_id, {})[kind] = tuple(map(_mark_from, marks))
        elif name in AccountRecord._fields:
            figures.setdefault(learner_id, {})[name] = number
        else:
            processed[key] = number
    accounts = {learner_id: AccountRecord(**own) for learner_id, own in figures.items()}
    return replace(
        record, tokens_processed_by_learner=processed, accounts=accounts, extensions=extensions
    )


def _mark_from(text: str) -> MarkRecord:
    if not _MARK.fullmatch(text):
        raise corrupt(_WHERE, f"{text[:80]!r} is no mark")
    local_step, lease_id, position, has_reached = map(int, text.split(","))
    return MarkRecord(local_step, lease_id, position, bool(has_reached))

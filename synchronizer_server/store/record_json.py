"""The JSON form of a round record, in the store and on its way to a standby.

The form follows the fields. It is strict: every key must be present, no other key is allowed, and
types must match exactly. Records are validated as untrusted input when read. `Extensions` is the
one object in which readers accept and preserve unknown keys.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from decoupled_diloco.values.canonical import Encoded, canonical_object
from synchronizer_server.compat.records import (
    COMPATIBLE_FORMAT,
    fits_format_3,
    read_format_3,
    write_format_3,
)
from synchronizer_server.core.records import RoundRecord, check_consistent
from synchronizer_server.core.strict_json import check_format, expect, form_of, strict_json, take

RECORD_FORMAT: Final = 4
"""The newest version of the form."""


def record_to_dict(record: RoundRecord) -> dict[str, object]:
    """Returns a record as JSON values (digests as hex), in the oldest format that fits."""
    fields = form_of(RoundRecord).write(record)
    if fits_format_3(record):
        return {"format": COMPATIBLE_FORMAT, **write_format_3(fields)}
    return {"format": RECORD_FORMAT, **fields}


def record_from_dict(value: object) -> RoundRecord:
    """Reads a record from JSON values.

    Raises:
        DilocoError: ``STORE_CORRUPT`` when a key is missing or unknown, a type or format is
            wrong, or the parts contradict each other; ``STORE_TOO_NEW``.
    """
    fields = dict(expect(value, dict, "an object", "record"))
    found = take(fields, "format", form_of(int), "record")
    if found == COMPATIBLE_FORMAT:
        record = read_format_3(fields)
    else:
        check_format(found, RECORD_FORMAT, "record.format")
        record = form_of(RoundRecord).read(fields, "record")
    check_consistent(record)
    return record


def record_to_json(record: RoundRecord) -> str:
    """Returns a record as canonical JSON: sorted keys, no white space, no NaN."""
    fields = record_to_dict(replace(record, leases=()))
    leases = ",".join([lease.text for lease in record.leases])
    return canonical_object({**fields, "leases": Encoded(f"[{leases}]")})


def record_from_json(text: str | bytes) -> RoundRecord:
    """Reads what `record_to_json` wrote.

    Raises:
        DilocoError: as `record_from_dict`; ``STORE_CORRUPT`` if it is not JSON at all.
    """
    return record_from_dict(strict_json(text, "record"))

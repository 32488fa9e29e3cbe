"""The JSON form of a round record, in the store and on its way to a standby.

The form follows the fields of `RoundRecord`, except for the data sources. The unnamed one has the
keys ``data`` and ``leases``. The rest is in ``extensions``, which omits what is empty:

- ``seed``, ``trained`` and ``details`` complete the unnamed source.
- ``sources`` has the `SourceRecord.text` of each named source, and ``source_details`` its details.
- ``merged_to`` and ``seeds_agree`` are the fields of `DataRecord`.
- The other keys are the fields of `Extensions`.

Records are validated as untrusted input. Every key must be present, no other key is allowed, and
types must match exactly. Only ``extensions`` may have unknown keys, which a reader preserves, so
new data belongs there.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Annotated, Any, Final, NamedTuple, get_type_hints
from weakref import WeakValueDictionary

from msgspec import Meta

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.values.canonical import Encoded, canonical_json, canonical_object
from decoupled_diloco.values.data_sources import UNNAMED, DataSource
from decoupled_diloco.values.packed_places import PackedPlaces
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.compat.records import upgrade_format_3
from synchronizer_server.core.data.records import (
    DataRange,
    DataRecord,
    LeaseRecord,
    SourceRecord,
    SourceRow,
    WentBack,
    rows_of,
)
from synchronizer_server.core.records import Extensions, LearnerTable, RoundRecord
from synchronizer_server.core.strict_json import (
    Count,
    convert,
    corrupt,
    expect,
    form_of,
    form_of_fields,
    strict_json,
    take,
)

RECORD_FORMAT: Final = 4
_EARLIER_FORMAT: Final = 3


class _Data(NamedTuple):
    """The object ``data``: the counts of the unnamed source, and two fields of `DataRecord`."""

    length: int
    epoch: int
    position: int
    next_lease_id: int
    num_merged: int
    num_returned: int
    returned: tuple[DataRange, ...]
    lost: Mapping[str, Incarnation]
    went_back: WentBack | None


_Scripts = tuple[tuple[str, Count], ...]
_TermEnds = tuple[tuple[Count, Count], ...]
_Losses = tuple[tuple[Count, Count, float | None, Annotated[int, Meta(ge=1)]], ...]

_PLAIN_FIELDS: Final = form_of_fields(RoundRecord, "data", "extensions", "parts")
_PLACES: Final = form_of(Mapping[str, PackedPlaces])
_DETAILS: Final = {key: form_of(hint) for key, hint in get_type_hints(DataSource).items()}

_CHECKED: Final[WeakValueDictionary[tuple[str, str], SourceRecord]] = WeakValueDictionary()
"""The named sources by their two texts, for as long as a round record refers to them."""


def record_to_json(record: RoundRecord) -> str:
    """Returns a record as canonical JSON: sorted keys, no white space, no NaN."""
    data = record.data
    unnamed, *named = data.sources
    counts = _Data(
        length=data.length,
        epoch=unnamed.epoch,
        position=unnamed.position,
        next_lease_id=unnamed.next_lease_id,
        num_merged=unnamed.num_merged,
        num_returned=unnamed.num_returned,
        returned=unnamed.returned,
        lost=data.lost,
        went_back=data.went_back,
    )
    known = {
        "seed": unnamed.source.seed,
        "trained": rows_of(unnamed.trained),
        "details": unnamed.details_text,
        "sources": [own.text for own in named],
        "source_details": {own.source.name: own.details_text for own in named if own.details_text},
        "merged_to": _PLACES.write(data.merged_to),
        "seeds_agree": dict(data.seeds_agree),
        "term_ends": record.extensions.term_ends,
        "fine_tuned_from": record.extensions.fine_tuned_from,
        "corpus": record.extensions.corpus,
        "scripts": record.extensions.scripts,
        "flattening": record.extensions.flattening if any(record.extensions.flattening) else (),
        "losses": record.extensions.losses,
    }
    unknown = {key: json.loads(text) for key, text in record.extensions.unknown.items()}
    leases = ",".join([lease.text for lease in unnamed.leases])
    return canonical_object(
        {
            "format": RECORD_FORMAT,
            **_PLAIN_FIELDS.write(record),
            "data": form_of(_Data).write(counts),
            "leases": Encoded(f"[{leases}]"),
            "extensions": unknown | {key: value for key, value in known.items() if value},
        }
    )


def record_from_json(text: str | bytes) -> RoundRecord:
    """Reads a record of any release.

    Raises:
        DilocoError: as `record_from_dict`; ``STORE_CORRUPT`` if it is not JSON at all.
    """
    return record_from_dict(strict_json(text, "record"))


def record_from_dict(value: object) -> RoundRecord:
    """Reads a record of any release from JSON values.

    Raises:
        DilocoError: ``STORE_CORRUPT`` when a key is missing or unknown, a type or format is
            wrong, or the parts contradict each other; ``STORE_TOO_NEW``.
    """
    fields = _in_todays_format(value)
    extensions = dict(take(fields, "extensions", form_of(dict), "record"))
    own = Extensions(
        term_ends=_take_extension(extensions, "term_ends", _TermEnds, []),
        fine_tuned_from=_take_extension(extensions, "fine_tuned_from", Count, 0),
        scripts=_take_extension(extensions, "scripts", _Scripts, []),
        corpus=_take_extension(extensions, "corpus", str, ""),
        flattening=_take_extension(extensions, "flattening", tuple[str, str], ["", ""]),
        losses=_take_extension(extensions, "losses", _Losses, []),
    )
    try:
        data = _take_data(fields, extensions)
        unknown = {key: canonical_json(value) for key, value in extensions.items()}
    except ValueError as error:
        raise corrupt("record.extensions", str(error)) from error
    record: RoundRecord = _PLAIN_FIELDS.read(fields, "record")
    _check_versions(record)
    return replace(record, data=data, extensions=replace(own, unknown=unknown))


def _take_extension(extensions: dict[str, object], key: str, kind: Any, empty: object) -> Any:  # noqa: ANN401
    return convert(extensions.pop(key, empty), kind, f"record.extensions.{key}")


def table_from_json(text: str | bytes) -> LearnerTable:
    """Reads a `LearnerTable.text`. Raises ``STORE_CORRUPT``."""
    table: LearnerTable = form_of(LearnerTable).read(strict_json(text, "departed"), "departed")
    return table


def _in_todays_format(value: object) -> dict[str, object]:
    """Returns a copy of a record's JSON object, in `RECORD_FORMAT` and without that key."""
    fields = dict(expect(value, dict, "an object", "record"))
    found = take(fields, "format", form_of(int), "record")
    if found > RECORD_FORMAT:
        raise DilocoError(
            Reason.STORE_TOO_NEW,
            f"record.format is {found}, and this version reads {RECORD_FORMAT}: a newer version "
            "wrote it; start that version again, or restore a snapshot that this version wrote",
            field="record.format",
        )
    if found == RECORD_FORMAT:
        return fields
    if found == _EARLIER_FORMAT:
        return upgrade_format_3(fields)
    raise corrupt("record.format", f"{found!r} is not the known format {RECORD_FORMAT}")


def _check_versions(record: RoundRecord) -> None:
    """Refuses a record whose versions contradict its round."""
    if not record.versions:
        raise corrupt("record.versions", "a record needs at least one fragment")
    here = (record.term, record.global_step)
    for fragment, version in enumerate(record.versions):
        if (version.term, version.global_step) > here or version.global_step > record.global_step:
            raise corrupt(f"record.versions[{fragment}]", f"{version} is newer than the record")
    if record.fragment is None:
        return
    if record.fragment >= len(record.versions):
        raise corrupt("record.fragment", f"there are only {len(record.versions)} fragments")
    made = record.versions[record.fragment]
    if (made.term, made.global_step) != here:
        raise corrupt("record.fragment", f"its version {made} was not produced by this round")


# -- the data sources ------------------------------------------------------------------------------


def _take_data(fields: dict[str, object], extensions: dict[str, object]) -> DataRecord:
    """Removes the keys of the data from a record and its extensions, and reads them.

    Raises:
        DilocoError: ``STORE_CORRUPT``.
        ValueError: a source or a list of ranges is invalid.
    """
    where = "record.extensions"
    extension = partial(_take_extension, extensions)
    counts: _Data = take(fields, "data", form_of(_Data), "record")
    plain = DataSource(UNNAMED, counts.length, extension("seed", str, ""))
    detailed = _add_details(plain, extension("details", str, ""), f"{where}.details")
    unnamed = SourceRecord(
        # A leader of release 0.7.0 passed the details on unread, even if it began other data.
        source=detailed if detailed.first_length == counts.length else plain,
        epoch=counts.epoch,
        position=counts.position,
        next_lease_id=counts.next_lease_id,
        num_merged=counts.num_merged,
        num_returned=counts.num_returned,
        returned=counts.returned,
        leases=take(fields, "leases", form_of(tuple[LeaseRecord, ...]), "record"),
        trained=_ranges_from(extension("trained", list[tuple[Count, Count, Count]], [])),
    )
    unnamed.check("record.data")
    details = extension("source_details", dict[str, str], {})
    named = [
        _read_named(text, details, f"{where}.sources[{index}]")
        for index, text in enumerate(extension("sources", list[str], []))
    ]
    if len({own.source.name for own in named}) < len(named):
        raise corrupt(f"{where}.sources", "a name appears twice")
    return DataRecord(
        sources=(unnamed, *named),
        merged_to=_PLACES.read(extensions.pop("merged_to", {}), f"{where}.merged_to"),
        seeds_agree=extension("seeds_agree", dict[str, bool], {}),
        lost=counts.lost,
        went_back=counts.went_back,
    )


def _read_named(text: str, details: Mapping[str, str], where: str) -> SourceRecord:
    """Reads a `SourceRecord.text`, given the details of all sources by name."""
    name = text.removeprefix('["').partition('"')[0]  # This saves parsing a known text.
    details_text = details.get(name, "")
    if (record := _CHECKED.get((text, details_text))) is not None:
        return record
    row = convert(strict_json(text, where), SourceRow, where)
    if not row.name:
        raise corrupt(where, "a source lacks its name")
    position, next_lease_id, num_merged, num_returned = row.counts
    # Unpacking raises ValueError for a row of the wrong length.
    leases = tuple(
        LeaseRecord(
            learner_id=learner_id,
            incarnation=Incarnation(term, number),
            lease_id=lease_id,
            epoch=0,
            start=start,
            stop=start + num_samples,
            merged_to=start + num_done,
        )
        for learner_id, ((term, number), *rows) in row.leases.items()
        for lease_id, start, num_samples, num_done in rows
    )
    record = SourceRecord(
        source=_add_details(DataSource(row.name, row.length, row.seed), details_text, where),
        position=position,
        next_lease_id=next_lease_id,
        num_merged=num_merged,
        num_returned=num_returned,
        returned=_ranges_from(row.returned),
        leases=leases,
        trained=_ranges_from(row.trained),
    )
    record.check(where)
    _CHECKED[text, details_text] = record
    return record


def _add_details(source: DataSource, text: str, where: str) -> DataSource:
    """Returns a source with a `SourceRecord.details_text`, whose length takes precedence."""
    details = expect(strict_json(text, where), dict, "an object", where) if text else {}
    if unknown := details.keys() - _DETAILS.keys():
        raise corrupt(where, f"unknown key {min(unknown)!r}")
    values = {key: _DETAILS[key].read(value, f"{where}.{key}") for key, value in details.items()}
    return replace(source, **values).check()


def _ranges_from(rows: Sequence[tuple[int, int, int]]) -> tuple[DataRange, ...]:
    ends = [(epoch, at) for epoch, start, stop in rows for at in (start, stop)]
    if ends != sorted(ends):
        raise ValueError("some ranges overlap or are out of order")
    return tuple(DataRange(*row) for row in rows)

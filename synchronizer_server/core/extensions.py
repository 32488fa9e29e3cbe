"""The part of a round record to which a release may add without a new format.

In JSON it is an object with one key per extension. A reader keeps the keys that it does not know,
and writes them into its own records unchanged.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from decoupled_diloco.values.canonical import canonical_json
from decoupled_diloco.values.data_sources import DataSource, check_seed
from decoupled_diloco.values.packed_places import PackedPlaces
from synchronizer_server.core.data.records import (
    DataRange,
)
from synchronizer_server.core.data.source_record import (
    Rows,
    SourceRecord,
    read_details,
    read_ranges,
    write_ranges,
)
from synchronizer_server.core.strict_json import corrupt, expect, form_of

_TEXTS: Final = form_of(tuple[str, ...])
_DETAILS: Final = form_of(Mapping[str, str])
_PLACES: Final = form_of(Mapping[str, PackedPlaces])
_FLAGS: Final = form_of(Mapping[str, bool])


@dataclass(frozen=True, slots=True, kw_only=True)
class Extensions:
    """The extensions of one record.

    Attributes:
        seed, trained: the default source's fields of the same names; see `SourceRecord`.
        details: a result of `write_details` for the same source.
        sources: the named sources.
        merged_to: by learner id, the places up to which its leases of them are merged. The leases
            in ``sources`` may lag behind these.
        seeds_agree: for each nameless source, whether all scripts gave the same seed.
        term_ends: the term and last global step of each recent term that this record descends from.
        unknown: the JSON text of each extension of a later release, by its key.
    """

    seed: str = ""
    trained: tuple[DataRange, ...] = ()
    details: str = ""
    sources: tuple[SourceRecord, ...] = ()
    merged_to: Mapping[str, PackedPlaces] = field(default_factory=dict)
    seeds_agree: Mapping[str, bool] = field(default_factory=dict)
    term_ends: tuple[tuple[int, int], ...] = ()
    unknown: Mapping[str, str] = field(default_factory=dict)

    def write_json(self) -> dict[str, object]:
        """Returns the JSON values of the extensions that are not empty."""
        known = {
            "seed": self.seed,
            "trained": form_of(Rows).write(write_ranges(self.trained)),
            "details": self.details,
            "sources": [x.text for x in self.sources],
            "source_details": {x.source.name: x.details for x in self.sources if x.details},
            "merged_to": _PLACES.write(self.merged_to),
            "seeds_agree": _FLAGS.write(self.seeds_agree),
            "term_ends": form_of(Rows).write(self.term_ends),
        }
        unknown = {key: json.loads(text) for key, text in self.unknown.items()}
        return unknown | {key: value for key, value in known.items() if value}

    @classmethod
    def read_json(cls, value: object, where: str) -> Extensions:
        """Reads what `write_json` returned. Raises ``STORE_CORRUPT``, naming ``where``."""
        left = dict(expect(value, dict, "an object", where))
        seed = form_of(str).read(left.pop("seed", ""), f"{where}.seed")
        trained = form_of(Rows).read(left.pop("trained", []), f"{where}.trained")
        own_details = form_of(str).read(left.pop("details", ""), f"{where}.details")
        texts = _TEXTS.read(left.pop("sources", []), f"{where}.sources")
        details = _DETAILS.read(left.pop("source_details", {}), f"{where}.source_details")
        sources = tuple(
            SourceRecord.read(text, details, f"{where}.sources[{i}]")
            for i, text in enumerate(texts)
        )
        merged_to = _PLACES.read(left.pop("merged_to", {}), f"{where}.merged_to")
        seeds_agree = _FLAGS.read(left.pop("seeds_agree", {}), f"{where}.seeds_agree")
        term_ends = form_of(Rows).read(left.pop("term_ends", []), f"{where}.term_ends")
        if len({x.source.name for x in sources}) < len(sources):
            raise corrupt(f"{where}.sources", "a name appears twice")
        try:
            read_details(DataSource("", 0), own_details, f"{where}.details")  # Checks them.
            return cls(
                seed=check_seed(seed),
                trained=read_ranges(trained),
                details=own_details,
                sources=sources,
                merged_to=merged_to,
                seeds_agree=seeds_agree,
                term_ends=tuple((term, step) for term, step in term_ends),
                unknown={key: canonical_json(value) for key, value in left.items()},
            )
        except ValueError as error:  # Unpacking raises it for a row of the wrong length.
            raise corrupt(where, str(error)) from error

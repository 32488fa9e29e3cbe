"""Counts the samples read from each named source, for the status and the report."""

import json
from collections import Counter
from collections.abc import Mapping
from typing import Final

import zstandard

from decoupled_diloco.values.counts import MAX_COUNT
from decoupled_diloco.values.data_sources import MAX_SOURCES, DataSource
from synchronizer_server.core.data.leases import DataLeases
from synchronizer_server.core.data.records import DataTotals
from synchronizer_server.core.state import CoreState
from synchronizer_server.store.positions import Positions

_MAX_NOTE_BYTES: Final = 1 << 19


def count_by_source(state: CoreState, positions: Positions) -> dict[str, DataTotals]:
    """Returns the totals by name; empty if the run has no named source.

    Fixed shards do not track single samples, so all samples before a position count as merged.
    """
    if state.data is not None:
        sources = state.data.sources
        if not (state.data.has_named or state.data.unnamed.source.given_name):
            return {}
        totals = state.data.totals_by_source()
        return {sources[name].source.given_name or name: x for name, x in totals.items()}
    lengths: dict[str, int] = {}
    counts: Counter[str] = Counter()
    for position in positions.shards.values():
        for source, count in _read_counts(position.places, state.settings.num_learners).items():
            lengths.setdefault(source.name, source.length)
            counts[source.name] = min(counts[source.name] + count, MAX_COUNT)
    return {
        name: DataTotals(length=lengths[name], issued=x, merged=x, leased=0, free=0, returned=0)
        for name, x in sorted(counts.items())[:MAX_SOURCES]
    }


def describe_sources(
    totals: Mapping[str, DataTotals], leases: DataLeases | None
) -> dict[str, object]:
    """Returns the fields of the journal's line ``account`` for the totals of `count_by_source`."""
    rows = {name: (x.length, x.merged, x.returned) for name, x in totals.items()}
    if leases is None:
        return {"sources": rows}
    # The unnamed source goes by the name that it was given, which is empty until then.
    named = [x for name, x in totals.items() if name != leases.unnamed.source.given_name]
    sums = {
        "issued": sum(x.issued for x in named),
        "merged": sum(x.merged for x in named),
        "open": sum(x.leased + x.free for x in named),
        "returned": sum(x.returned for x in named),
        "twice": sum(x.num_merged_twice for x in leases.sources.values()),
    }
    return {"sources": rows, "named_data": sums}


def _read_counts(places: bytes, num_learners: int) -> dict[DataSource, int]:
    """Returns a shard's samples by source; empty if its learner writes another form.

    The places are a JSON list with one text per rank. All ranks blend alike, so the first one's
    counts are multiplied by the number of batches that the island trains side by side.
    """
    try:
        text = zstandard.ZstdDecompressor().stream_reader(places).read(_MAX_NOTE_BYTES).decode()
        note, _ = json.JSONDecoder().raw_decode(text, len("["))
        return {
            source: max(int(num_samples) * int(num_shares) // num_learners, 0)
            for label, _, num_shares, num_samples, _ in json.loads(note)["sources"]
            if (source := DataSource.from_label(label)) is not None
        }
    except zstandard.ZstdError, ValueError, TypeError, KeyError, OverflowError, RecursionError:
        return {}

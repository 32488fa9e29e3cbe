"""Compares the data behind a ``FleetBatchSampler`` with what the run has recorded of it.

Data that is longer than the run's continues its source if the old part is unchanged. Known
containers are read directly, and any other data set through its loader, if ``batches`` has that.
"""

from dataclasses import replace
from typing import Final

from decoupled_diloco.values.data_sources import UNNAMED, DataSource
from learner_client.data.fingerprints import are_different, fingerprint_spans, make_fingerprint
from learner_client.data.leased_data import LeasedData
from learner_client.data.mixture import Mixture, other_samples_error

_MAX_PROBED: Final = 16
"""Reading through the loader takes a moment per source, so a larger mixture goes without."""


def compare_with_run(data: LeasedData, drawn: Mixture | int, loader: object | None) -> None:
    """Completes a mixture's sources, or describes nameless data of a length to the leases.

    Raises:
        UsageError: ``DATA_MISMATCH`` if a named source has grown, and its old part has changed.
    """
    recorded = {source.given_name or source.name: source for source, _ in data.list_sources()}
    if not isinstance(drawn, Mixture):
        old = recorded.get(UNNAMED)
        lengths = {drawn, min(old.length, drawn)} if old else {drawn}
        prints = [] if loader is None else fingerprint_spans(loader, list(map(range, lengths)))
        data.describe_nameless(dict(zip(lengths, prints, strict=False)))
        return
    if len(drawn.sources) > _MAX_PROBED:
        loader = None
    drawn.sources = [
        _compare(source, recorded.get(source.name), contents, offset, loader)
        for source, contents, offset in zip(drawn.sources, drawn.data, drawn.offsets, strict=True)
    ]


def _compare(
    own: DataSource, old: DataSource | None, contents: object, offset: int, loader: object | None
) -> DataSource:
    """Returns a named source with its fingerprint, and with ``may_grow`` if it has grown."""
    if own.fingerprint.startswith("declared:"):
        return own
    old_length = min(old.length, own.length) if old else own.length
    of_old_part = make_fingerprint(contents, "", old_length) if old_length < own.length else ""
    if loader is not None and not own.fingerprint.startswith("samples:"):
        spans = [range(offset, offset + length) for length in (own.length, old_length)]
        whole, of_old_part = fingerprint_spans(loader, spans)
        own = replace(own, fingerprint=whole)
    if old is None or old.length >= own.length or not (of_old_part and old.fingerprint):
        return own
    if are_different(of_old_part, old.fingerprint):
        raise other_samples_error(own)
    return replace(own, may_grow=own.may_grow or of_old_part == old.fingerprint)

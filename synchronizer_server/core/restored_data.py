"""The state of the leased data with which a run continues after a snapshot is restored."""

from collections.abc import Mapping
from dataclasses import replace

from decoupled_diloco.values.data_sources import UNNAMED
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.data.leases import DataLeases
from synchronizer_server.core.data.records import DataRecord
from synchronizer_server.core.data.source import SourceLeases
from synchronizer_server.core.records import RoundRecord


def resume_leases(
    cut: RoundRecord, snapshot: str, term: int, participants: Mapping[str, Incarnation]
) -> RoundRecord:
    """Returns the snapshot's record with the leases of its participants; the others are freed."""
    leases = _load(cut)
    leases.restore_snapshot(snapshot, term, participants)
    return replace(cut, data=leases.record)


def skip_samples(cut: RoundRecord, num_samples: int) -> RoundRecord:
    """Skips the samples leased up to the snapshot, plus ``num_samples``. Needs a single source."""
    leases = _load(cut)
    [name] = leases.totals_by_source()
    before = leases.sources[name].record
    leases.sources[name] = SourceLeases(before.skipped_to(before.num_issued + num_samples))
    return replace(cut, data=leases.record)


def skip_trained(cut: RoundRecord, newest: RoundRecord) -> RoundRecord:
    """Returns the snapshot's record without leases, and without the data that was trained since.

    A sample is skipped if the newest record has it as merged, or as trained by a learner. Samples
    that learners only held in reserve are free again.
    """
    restored = _load(cut)
    discarded = _load(newest)
    for learner_id, account in newest.accounts.items():
        discarded.restore_marks(learner_id, account.marks)
    for leases in (restored, discarded):
        for learner_id in leases.holders():
            leases.free_leases(learner_id)
    for name, later in discarded.sources.items():
        earlier = restored.sources.get(name)
        if earlier is None or earlier.source.first_length != later.source.first_length:
            restored.begin_anew(later.source)
            earlier = restored.sources[name]
        # Samples that were already waiting to be retrained at the snapshot did not cause the
        # problem, so do not skip them.
        waiting = earlier.record.trained
        later.skip([part for trained in later.record.trained for part in trained.without(waiting)])
        # The snapshot can be ahead of the newest record if an earlier restore went further back.
        behind, further = sorted((earlier, later), key=lambda source: source.record.num_issued)
        for free in further.record.returned:
            further.skip(free.without(behind.free.common(free)))
        restored.sources[name] = further
    return replace(cut, data=restored.record)


def drop_data(record: RoundRecord, *, keep_named: bool) -> RoundRecord:
    """Returns a record without the unnamed source, and without the others unless they are kept."""
    data = DataRecord(went_back=record.data.went_back)
    if keep_named:
        agree = {name: x for name, x in record.data.seeds_agree.items() if name != UNNAMED}
        sources = (*data.sources, *record.data.sources[1:])
        data = replace(data, sources=sources, merged_to=record.data.merged_to, seeds_agree=agree)
    return replace(record, data=data)


def count_sources(record: RoundRecord) -> int:
    """Returns the number of sources in use, and at least 1."""
    return len(_load(record).totals_by_source())


def count_merged(record: RoundRecord) -> int:
    """Returns the merged or skipped samples of all sources."""
    return sum(x.merged for x in _load(record).totals_by_source().values())


def _load(record: RoundRecord) -> DataLeases:
    return DataLeases(length=record.data.length, lease_length=1, record=record.data)

"""Data leases: ranges of the training data that are assigned to incarnations.

A run has one unnamed source and any number of named ones. Each has its own epochs, lease ids and
limits; see `source`. A learner keeps or loses its leases in all of them together, because one step
trains on several. An incarnation's leases go through these calls:

1. `DataLeases.declare` records a source, and `DataLeases.grant` leases its next range.
2. `DataLeases.reported` notes, as a *mark*, how far the learner had read at each of its steps.
3. `DataLeases.settle` runs as each round is committed. A sample is settled once the step that
   trained on it can reach no further fragment. If that step has reached at least one fragment, the
   sample is merged. Otherwise it is returned and leased again.
4. When the process rejoins, `DataLeases.why_lost` checks its claims, and `DataLeases.joined` moves
   the leases to its new incarnation. If it dies or leaves, `DataLeases.give_back` frees them.

No sample is skipped or listed as merged twice, except that samples on which scripts keep raising
are skipped; see `suspects`. Merged positions advance only with committed rounds, so they agree with
the round records. `dispatch` explains how a new leader learns of the leases that no record has.
No record says which fragments a step has reached. A learner that dies between a failover and its
next push of each fragment may therefore return some samples that had reached them all.

A round settles the unnamed source at once, because the journal lists its merged ranges. Named
sources are settled lazily, because a learner advances in nearly all of them in every round. The
round only records the packed places up to which that learner's samples are merged. A source catches
up with these places just before anything else changes it.

A training learner never waits for merges, because a merge may need its next step. Its number of
leases is still bounded. Beyond 512 unmerged leases, new ones grow longer. At `MAX_OPEN_LEASES`, all
are reclaimed and the learner continues with new ones.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from decoupled_diloco.values.data_sources import (
    MAX_LEASE_SAMPLES,
    UNNAMED,
    DataSource,
    describe_source,
    is_nameless,
)
from decoupled_diloco.values.packed_places import PackedPlaces
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.coverage import Coverage
from synchronizer_server.core.data.holders import Marks, Places
from synchronizer_server.core.data.records import (
    DataLease,
    DataRange,
    DataRecord,
    DataTotals,
    LeaseWish,
    MarkRecord,
    SourceClaims,
    WentBack,
)
from synchronizer_server.core.data.source import ALL_POSITIONS, SourceLeases

MAX_UNTRAINED_LEASES: Final = 512
"""Limit on an incarnation's unstarted leases. It must train on them to get more."""

MAX_OPEN_LEASES: Final = 1024
"""Limit on an incarnation's unmerged leases. At this number all are reclaimed."""

_CROWDED_LEASES: Final = 384
_USUAL_LEASES: Final = 512
_DOUBLED_EVERY: Final = 64
_MOST_DOUBLED: Final = (MAX_OPEN_LEASES - _USUAL_LEASES) // _DOUBLED_EVERY

# Decides when a script may replace the shuffle seed that the run has recorded for its data.
#
# All learners must follow one seed, so the first seed normally stays. After a restore or a branch,
# however, an operator may change the seed to get other batches. A source without a name is then
# *open*: the leader withholds its seed, and adopts the first seed that a script declares.
#
# That would be wrong if the sites have always had different seeds, because the order would change
# with the site that happens to start first. So a source opens only if its scripts have agreed.


class Seeds:
    """Tracks which sources have scripts that agree on the seed, and which are open.

    Attributes:
        agree: by source name, whether every script has given the recorded seed. A source is
            missing if it has a name of its own, or if no learner has stated its script's seed.
    """

    def __init__(self, agree: Mapping[str, bool]) -> None:
        self.agree = dict(agree)
        self._open: set[str] = set()

    def reopen(self) -> None:
        """Opens the sources whose scripts have agreed. No learner may have joined yet."""
        self._open = {name for name, agrees in self.agree.items() if agrees}

    def announce(self, recorded: DataSource) -> DataSource:
        """Returns a source as learners see it. Without a seed, they ask before they shuffle."""
        return replace(recorded, seed="") if recorded.name in self._open else recorded

    def choose(self, recorded: DataSource, declared: DataSource) -> str:
        """Returns the seed that a source has after a learner's declaration, which closes it."""
        if declared.length != recorded.length or not declared.seed:
            return recorded.seed
        if declared.given_name:  # Data with a name keeps its order.
            self.forget(recorded.name)
        seed = self.announce(recorded).seed or declared.seed
        self._open.discard(recorded.name)
        return seed

    def before_wish(self, wish: LeaseWish) -> None:
        """Closes a source if a learner already shuffles it by a seed that is not its script's."""
        if wish.source.seed and not wish.script_seed:
            self._open.discard(wish.source.name)

    def after_wish(self, wish: LeaseWish, recorded: DataSource) -> None:
        """Notes whether a script has given the seed that the run follows."""
        name = recorded.name
        may_open = is_nameless(name) and not recorded.given_name
        if wish.script_seed and wish.source.length == recorded.length and may_open:
            self.agree[name] = self.agree.get(name, True) and wish.script_seed == recorded.seed

    def forget(self, name: str) -> None:
        """Drops what is known of a source that begins anew."""
        self.agree.pop(name, None)
        self._open.discard(name)


class DataLeases:
    """All data leases of a run.

    Args:
        length: the unnamed source's samples per epoch, unless the record has leased some of them;
            0 for endless data.
        lease_length: the least number of samples in its usual leases.
        record: the state to resume from; a new run by default.

    Attributes:
        lost: see `DataRecord`.
        went_back: the most recent restore, with the learners that are expected to resume from it.
        seeds: decides which shuffle seed each source has.
        sources: by name, with the unnamed one first.
    """

    def __init__(self, *, length: int, lease_length: int, record: DataRecord | None = None) -> None:
        record = record or DataRecord()
        self._lease_length = lease_length
        self.lost: dict[str, Incarnation] = dict(record.lost)
        self.went_back = record.went_back
        self.seeds = Seeds(record.seeds_agree)
        unnamed, *named = record.sources
        if length != record.length and not unnamed.num_issued:
            unnamed = replace(unnamed, source=DataSource(UNNAMED, length, unnamed.source.seed))
        self.sources = {own.source.name: SourceLeases(own) for own in (unnamed, *named)}
        self._marks = {
            learner_id: Marks(holder.incarnation)
            for source in self.sources.values()
            for learner_id, holder in source.holders.items()
        }
        self._merged_to = dict(record.merged_to)
        for learner_id in record.merged_to:
            self._catch_up_learner(learner_id)

    def _catch_up_source(self, name: str) -> SourceLeases:
        """Merges all learners' samples of a source up to their noted places, and returns it."""
        for learner_id, places in self._merged_to.items():
            self._settle_named(learner_id, places, [name], is_merged=True)
        return self.sources[name]

    def _catch_up_learner(self, learner_id: str) -> None:
        """Merges a learner's samples of all sources up to its noted places."""
        if (places := self._merged_to.pop(learner_id, None)) is not None:
            self._settle_named(learner_id, places, self.sources, is_merged=True)

    def _settle_named(
        self, learner_id: str, places: PackedPlaces, names: Iterable[str], *, is_merged: bool
    ) -> None:
        for name in names:
            if place := places.find(name):
                self.sources[name].settle(learner_id, place, is_merged=is_merged)

    # -- handing out -----------------------------------------------------------------------------

    def declare(self, source: DataSource) -> None:
        """Begins a source with a new name, and records what the run does not know of it yet."""
        if source.name not in self.sources:
            self.begin_anew(source)
        known = self.sources[source.name]
        if (seed := self.seeds.choose(known.source, source)) != known.source.seed:
            # The positions of bad records then hold other samples.
            known.amend(replace(known.source, seed=seed, set_aside=()))
        if source.length != known.source.length:
            return
        if source.fingerprint and not known.source.fingerprint:
            known.amend(replace(known.source, fingerprint=source.fingerprint))
        is_new_name = source.given_name and source.given_name not in self.sources
        if is_new_name and not known.source.given_name:
            known.amend(replace(known.source, given_name=source.given_name))

    def begin_anew(self, source: DataSource) -> None:
        """Begins a source at its first sample. No learner may hold a lease under its name."""
        self.sources[source.name] = SourceLeases.begin(source)
        self.seeds.forget(source.name)

    def grant(
        self,
        learner_id: str,
        incarnation: Incarnation,
        request_id: str,
        name: str = UNNAMED,
        num_samples: int = 0,
        *,
        within: range = ALL_POSITIONS,
    ) -> DataLease | None:
        """Leases the next range of a source; a repeated request gets the same lease again.

        Returns:
            A lease of about ``num_samples``, or None if this incarnation has reached a limit, or
            no position ``within`` is free.
        """
        source = self._catch_up_source(name)
        holder = source.holder_for(learner_id, incarnation)
        if self._marks_of(learner_id, incarnation) is None:
            self._marks[learner_id] = Marks(incarnation)
        if (known := holder.requests.get(request_id)) is not None:
            return known  # The answer was lost. A second lease would never be trained on.
        # Reports leave the named sources packed, so the holder may not know its lease in use yet.
        if place := self._marks[learner_id].newest.find(name):
            holder.move_to(place[0])
        num_open = len(holder.leases)
        if holder.num_untrained >= MAX_UNTRAINED_LEASES or num_open >= MAX_OPEN_LEASES:
            return None
        doublings = max((num_open - _USUAL_LEASES) // _DOUBLED_EVERY + 1, 0)
        least = self._lease_length if source.source.leases_end_with_epoch else 1
        length = max(min(num_samples, MAX_LEASE_SAMPLES), least) << doublings
        # Many short returned ranges could reach the limit before they fill one large batch.
        is_crowded = num_samples > 0 and holder.num_untrained >= _CROWDED_LEASES
        if lease := source.grant(holder, length, within, is_fresh=is_crowded):
            holder.answered(request_id, lease)
        return lease

    def is_full(self, learner_id: str, incarnation: Incarnation, name: str = UNNAMED) -> bool:
        """Whether an incarnation has reached `MAX_OPEN_LEASES` in a source."""
        holder = self.sources[name].holders.get(learner_id)
        if holder is None or holder.incarnation != incarnation:
            return False
        return len(holder.leases) >= MAX_OPEN_LEASES

    def _marks_of(self, learner_id: str, incarnation: Incarnation) -> Marks | None:
        marks = self._marks.get(learner_id)
        return marks if marks is not None and marks.incarnation == incarnation else None

    # -- progress --------------------------------------------------------------------------------

    def reported(
        self, learner_id: str, incarnation: Incarnation, local_step: int, places: Places
    ) -> None:
        """Records a holder's places in all sources at a local step, ignoring impossible ones."""
        marks = self._marks_of(learner_id, incarnation)
        if marks is None or not marks.is_new(local_step):
            return
        holder = self.unnamed.holders.get(learner_id)
        place = places.unnamed
        last = marks.newest.unnamed
        if holder and place and place >= (last or place) and holder.move_to(place[0]):
            marks.add(local_step, places)
        elif places.named is not None:
            marks.add(local_step, Places(last, places.named))

    def failed(
        self,
        learner_id: str,
        incarnation: Incarnation,
        ranges: Sequence[DataRange],
        num_steps: int,
        name: str = UNNAMED,
    ) -> None:
        """Records that a holder's script raised on some samples of a source."""
        if name in self.sources:
            self._catch_up_source(name).failed(learner_id, incarnation, ranges, num_steps)

    def settle(
        self, coverage_of: Callable[[str], Coverage], num_fragments: int
    ) -> tuple[DataRange, ...]:
        """Settles samples as a round is committed, and frees the samples of discarded steps.

        Args:
            coverage_of: returns a learner's coverage, which includes the round.
            num_fragments: P.

        Returns:
            The ranges of the unnamed source that are merged from now on, and the ranges of any
            source that are `SetAside` with this round.
        """
        listed: list[DataRange] = []
        for learner_id in sorted(self.holders()):
            runs = self._marks[learner_id].settle(coverage_of(learner_id), num_fragments)
            for is_merged, places in runs:
                if places.unnamed is not None:
                    listed += self.unnamed.settle(learner_id, places.unnamed, is_merged=is_merged)
                if places.named is not None and is_merged:
                    self._merged_to[learner_id] = places.named
                elif places.named is not None:
                    # Merge the earlier samples first, or they would be freed with the lost ones.
                    self._catch_up_learner(learner_id)
                    self._settle_named(learner_id, places.named, self.sources, is_merged=False)
        for name in sorted(name for name, x in self.sources.items() if x.suspects.ranges):
            listed += self._catch_up_source(name).set_aside()
        return tuple(listed)

    def mark_records(self, learner_id: str, coverage: Coverage) -> tuple[MarkRecord, ...]:
        """Returns a learner's unsettled positions, for a round record."""
        return self._marks[learner_id].to_records(coverage) if self.has_leases(learner_id) else ()

    def restore_marks(self, learner_id: str, marks: Sequence[MarkRecord]) -> None:
        """Restores a learner's unsettled positions from the same record as the leases."""
        if (own := self._marks.get(learner_id)) is not None:
            for mark in marks:
                places = Places((mark.lease_id, mark.position), mark.named)
                self.reported(learner_id, own.incarnation, mark.local_step, places)

    # -- restoring a snapshot ----------------------------------------------------------------------

    def restore_snapshot(
        self, snapshot: str, term: int, participants: Mapping[str, Incarnation]
    ) -> None:
        """Restores a snapshot. This object must have been built from the snapshot's record.

        Leases of learners that are not in the snapshot are freed.

        Args:
            snapshot: its name.
            term: the first term after it.
            participants: incarnation at the cut of every learner in it.
        """
        for learner_id, marks in list(self._marks.items()):
            if participants.get(learner_id) != marks.incarnation:
                self.free_leases(learner_id)
        self.went_back = WentBack(snapshot=snapshot, term=term, awaited=dict(participants))

    def stop_awaiting(self, learner_id: str | None = None) -> None:
        """Stops awaiting a restored learner that has rejoined or lost its leases, or all."""
        if self.went_back is not None and (awaited := self.went_back.awaited):
            others = {name: x for name, x in awaited.items() if learner_id not in (None, name)}
            self.went_back = replace(self.went_back, awaited=others)

    def _why_restore_forbids(
        self, learner_id: str, previous: Incarnation, snapshot: str
    ) -> str | None:
        """Returns why a restore prevents a process from keeping its leases, or None.

        A restore abandons all later history. A process that kept running past the cut has trained
        on samples that are now leased again, so it must not claim them.
        """
        went_back = self.went_back
        if not snapshot:
            if went_back is None or previous.term >= went_back.term:
                return None
            return f"the run was restored to snapshot {went_back.snapshot}"
        if went_back is None or went_back.snapshot != snapshot:
            return f"the run was not restored to snapshot {snapshot}"
        if went_back.awaited.get(learner_id) != previous:
            return f"its checkpoint of snapshot {snapshot} is too late or was already used"
        return None

    # -- losing and reclaiming leases --------------------------------------------------------------

    def holders(self) -> list[str]:
        """Ids of learners that have leases that are not merged."""
        return [learner_id for learner_id in self._marks if self.has_leases(learner_id)]

    @property
    def learner_ids(self) -> list[str]:
        """Ids of learners that may have leases. Unlike `holders`, it visits no source."""
        return list(self._marks)

    def has_leases(self, learner_id: str) -> bool:
        """Whether a learner has leases that are not merged."""
        sources = self.sources.values()
        return learner_id in self._marks and any(x.has_leases(learner_id) for x in sources)

    def take_back(
        self, learner_id: str, incarnation: Incarnation, ends: Iterable[SourceClaims]
    ) -> None:
        """Frees the untrained ends of leases that their holder no longer wants."""
        if self._marks_of(learner_id, incarnation) is None:
            return
        for own in ends:
            if own.source.name in self.sources:
                self._catch_up_source(own.source.name).take_back(learner_id, own.leases)

    def give_back(self, learner_id: str, incarnation: Incarnation) -> int:
        """Reclaims an incarnation's unmerged data, and returns the number of samples.

        The incarnation has then lost its leases, and none of its work may be merged any more.
        """
        if self._marks_of(learner_id, incarnation) is None or not self.has_leases(learner_id):
            return 0
        self.lost[learner_id] = incarnation
        self.stop_awaiting(learner_id)
        return self.free_leases(learner_id)

    def free_leases(self, learner_id: str) -> int:
        """Frees a learner's unmerged samples in all sources, and returns their number."""
        self._catch_up_learner(learner_id)
        marks = self._marks.pop(learner_id, None)
        places = Places() if marks is None else marks.newest
        return sum(x.give_back(learner_id, places.find(name)) for name, x in self.sources.items())

    def why_lost(
        self,
        learner_id: str,
        previous: Incarnation | None,
        current: Incarnation | None,
        claims: Sequence[SourceClaims],
        *,
        may_claim: bool,
        has_missed: bool = False,
        snapshot: str = "",
    ) -> str | None:
        """Returns why a rejoining process has lost the leases it claims, or None.

        Args:
            learner_id: its id.
            previous: the incarnation under which it got them.
            current: newest known incarnation of this id; None if the id is unknown.
            claims: by source, the lease in use and all others that are not known to be merged.
            may_claim: True during the claim period.
            has_missed: True if leases granted after its term's last record may since have been
                granted to another learner and merged.
            snapshot: the snapshot that the process resumes from; empty for none.
        """
        if not claims:
            return None
        is_older = previous is not None and current is not None and previous < current
        if previous is None or (is_older and not snapshot):
            return "another process has taken over this learner id"
        if why := self._why_restore_forbids(learner_id, previous, snapshot):
            return why
        # It was cut off, and has trained on while its samples were leased to other learners.
        if self.lost.get(learner_id) == previous:
            return "it was silent for too long or held too much unmerged data"
        longest = max(self._lease_length, MAX_LEASE_SAMPLES) << _MOST_DOUBLED
        for claimed in claims:
            name = claimed.source.name
            source = self.sources.get(name) or SourceLeases.begin(claimed.source)
            # A claim in the unnamed source may lack its length, and only growth changes its order.
            has_grown = claimed.source.length and (source.source.growth or claimed.source.growth)
            is_recent = may_claim and not has_missed
            if (name or has_grown) and not source.has_order_of(claimed, may_claim=is_recent):
                return f"{describe_source(name)} has another length or order"
            why = source.why_lost(
                learner_id,
                previous,
                claimed.leases,
                longest=longest if may_claim else 0,
                has_missed=has_missed,
            )
            if why is not None:
                return f"in {describe_source(name)}, {why}" if name else why
        return None

    def joined(
        self,
        learner_id: str,
        incarnation: Incarnation,
        previous: Incarnation | None,
        claims: Sequence[SourceClaims],
    ) -> None:
        """Gives a new incarnation the leases that it claims. Check ``why_lost`` first.

        The learner's other leases are reclaimed. Used-up leases before its oldest claim stay with
        it and need not be claimed. Its reported positions stay too.
        """
        self.lost.pop(learner_id, None)
        self.stop_awaiting(learner_id)
        if not claims:
            self.free_leases(learner_id)
            return
        for claimed in claims:  # Its leader may have died before it recorded these.
            if claimed.source.name in self.sources:
                self.sources[claimed.source.name].adopt_growth(claimed.source)
            self.declare(claimed.source)
        by_name = {claimed.source.name: claimed.leases for claimed in claims}
        self._catch_up_learner(learner_id)
        for name, source in self.sources.items():
            source.hand_over(learner_id, by_name.get(name, ()), previous=previous, to=incarnation)
        before = self._marks.pop(learner_id, None)
        if any(x.has_leases(learner_id) for x in self.sources.values()):
            marks = self._marks[learner_id] = Marks(incarnation)
            if before is not None and before.incarnation == previous:
                marks.unsettled = before.unsettled

    # -- queries -----------------------------------------------------------------------------------

    @property
    def unnamed(self) -> SourceLeases:
        """The unnamed source, which the settings and the journal describe."""
        return self.sources[UNNAMED]

    def announce(self, name: str) -> DataSource:
        """Returns a source as learners see it."""
        source = self.seeds.announce(self.sources[name].source)
        suspects = self.sources[name].list_recurring_suspects()
        return replace(source, suspects=suspects) if suspects else source

    @property
    def has_named(self) -> bool:
        """Whether the run has a named source."""
        return len(self.sources) > 1

    @property
    def length(self) -> int:
        """The first length of the unnamed source, by which its leases count; 0 if it is endless."""
        return self.unnamed.source.first_length

    @property
    def record(self) -> DataRecord:
        """The whole state, for a round record."""
        return self.record_with(dict(self.lost))

    def record_with(self, lost: Mapping[str, Incarnation]) -> DataRecord:
        """Returns the `record` with only a part of ``lost``."""
        return DataRecord(
            sources=tuple([source.record for source in self.sources.values()]),
            merged_to=dict(self._merged_to),
            seeds_agree=dict(self.seeds.agree),
            lost=lost,
            went_back=self.went_back,
        )

    @property
    def totals(self) -> DataTotals:
        """The totals of the unnamed source, in samples."""
        return self.unnamed.count_totals({})

    def totals_by_source(self) -> dict[str, DataTotals]:
        """Returns the totals by name. Beside named sources, an unused unnamed one is left out."""
        totals = {name: x.count_totals(self._merged_to) for name, x in self.sources.items()}
        if self.has_named and not self.totals.merged:
            del totals[self.unnamed.source.name]
        return totals

    def count_trained(self, name: str) -> int:
        """Returns the samples of a source that are merged, or that their holders have reported."""
        reported = {x: marks.newest for x, marks in self._marks.items() if marks.unsettled}
        return self.sources[name].count_totals({**self._merged_to, **reported}).merged

    def positions(self) -> Mapping[str, tuple[int, int]]:
        """By learner id: the last reported position, and its lease's end. A mixture has none."""
        *others, name = self.sources
        found = {}
        for learner_id, holder in self.sources[name].holders.items():
            if len(others) > 1 or not holder.leases:
                continue
            marks = self._marks[learner_id]
            places = marks.newest if marks.unsettled else self._merged_to.get(learner_id, Places())
            lease_id, position = places.find(name) or (0, 0)
            in_use = holder.leases.get(lease_id) or next(iter(holder.leases.values()))
            found[learner_id] = (min(max(position, in_use.start), in_use.stop), in_use.stop)
        return found

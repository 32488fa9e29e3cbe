"""Follows a mixture's weights through the run, and checks the later stages before they are due.

The weights are a function of the run's progress. A *probe* calls it for another progress than the
present one. Every rank makes the same probes, so all of them refuse the same mistakes.
"""

from __future__ import annotations

import copy
import difflib
import itertools
import re
import weakref
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from decoupled_diloco.errors import Reason, UsageError, invalid
from decoupled_diloco.values.data_sources import DataSource
from learner_client.data.mixture import Mixture
from learner_client.monitoring.progress import log_line

if TYPE_CHECKING:
    from learner_client import Island, Learner

Weights = Callable[[float], Mapping[str, float]]
"""Returns the sources' weights by name, for a progress from 0 to 1."""

_NUM_PROBES: Final = 200
_MIN_SIMILARITY: Final = 0.85
"""One letter more or less in a name of four is similar; an added suffix, as in "_hq", is not."""

_declared: Final[weakref.WeakKeyDictionary[object, dict[str, DataSource]]] = (
    weakref.WeakKeyDictionary()
)
"""For each learner, the sources of its samplers by name, as each was first declared."""


class _Probe(NamedTuple):
    """The weights at one progress: their names, and either the sources' shares or a fault."""

    progress: float
    names: list[str]
    shares: list[float]
    fault: str = ""


class Stages:
    """Sets a mixture's shares by a function of the progress; see ``FleetBatchSampler``."""

    def __init__(self, mixture: Mixture, weights: Weights, branch_progress: float | None) -> None:
        self._mixture = mixture
        self._weights = weights
        self._branch_progress = branch_progress
        self._probes: list[_Probe] = []
        self._is_checked = False

    def follow(self, learner: Learner | Island) -> None:
        """Sets the mixture's shares for the next batch."""
        self._mixture.set_weights(self._weights(self._read_progress(learner)))

    def check(self, learner: Learner | Island) -> None:
        """Warns of weights that will fail later.

        Nothing is checked while the present weights fail, because the script may have built the
        sampler for a later stage. Once a call has checked them, further calls do nothing.

        Raises:
            UsageError: ``CONFIG_INVALID`` if a later stage misspells the name of a source.
        """
        if self._is_checked or not learner.settings.has_end:
            return
        now = self._read_progress(learner)
        if self._probe(now).fault:
            return
        # No probe is at 1, because no batch is trained there.
        self._probes = [self._probe((i + 0.5) / _NUM_PROBES) for i in range(_NUM_PROBES)]
        if failed := next((x for x in self._probes if x.fault and x.progress > now), None):
            self._refuse_misspelling(failed)
            learner.trainer_record.warn(
                Reason.STAGES_NOT_FITTED,
                f"the sampler fails if it is still read at progress {failed.progress:.1%}: "
                f"{failed.fault}",
            )
        self._is_checked = True

    def estimate_shares(self, learner: Learner | Island) -> list[float]:
        """Returns each source's mean share in the rest of the run, as far as it was probed."""
        now = self._read_progress(learner)
        ahead = [x.shares for x in self._probes if x.progress > now and not x.fault]
        rows = ahead or [self._mixture.shares]
        return [sum(column) / len(rows) for column in zip(*rows, strict=True)]

    def _read_progress(self, learner: Learner | Island) -> float:
        progress = learner.progress  # It raises in a run without an end.
        if not learner.branch_step:
            return progress
        if self._branch_progress is None:
            if progress >= learner.trainer_record.progress.share:  # The parent's schedule goes on.
                return progress
            # A cool-down has a schedule of its own, but still is the end of its parent's training.
            names = {source.name for source in self._mixture.sources}
            self._branch_progress = float(names.issuperset(_list_recorded(learner)))
        in_branch = learner.trainer_record.progress.since_branch().share
        return self._branch_progress + (1 - self._branch_progress) * in_branch

    def _probe(self, progress: float) -> _Probe:
        trial = copy.copy(self._mixture)
        names = []
        try:
            weights = self._weights(progress)
            names = list(map(str, weights))
            trial.set_weights(weights)
        except Exception as error:  # The script's function may raise anything.
            fault = error.message if isinstance(error, UsageError) else repr(error)
            return _Probe(progress, names, [], fault)
        return _Probe(progress, names, trial.shares)

    def _refuse_misspelling(self, failed: _Probe) -> None:
        """Raises if a stage has a weight for no source, in place of a source that no stage names.

        Any other unknown name may be meant for a later sampler that shares the function.
        """
        declared = {source.name for source in self._mixture.sources}
        unused = declared.difference(*(x.names for x in self._probes))
        for name, meant in itertools.product(failed.names, sorted(unused)):
            if name not in declared and _is_misspelling(name, meant):
                raise invalid(
                    f"{name!r} has a weight at progress {failed.progress:.1%} but is no source, "
                    f"and the source {meant!r} never has one; correct the spelling, or leave "
                    f"out {meant!r} if {name!r} belongs to a later sampler"
                )


def check_sources(learner: Learner | Island, mixture: Mixture) -> None:
    """Warns if a source has another length in the run, or in an earlier sampler of the learner.

    The sampler's first batch would be refused, which may be as late as the last stage. This check
    records nothing in the run, because the script may never read the sampler.
    """
    if not learner.trainer_record.is_root:
        return
    is_leased = learner.settings.data_mode == "leases"
    known = _declared.setdefault(learner, {})
    known |= _list_recorded(learner)
    for own in mixture.sources:
        first = known.setdefault(own.name, own)
        longer = max(own, first, key=lambda source: source.length)
        if own.length not in first.lengths and not (is_leased and longer.may_grow):
            learner.trainer_record.warn(
                Reason.STAGES_NOT_FITTED,
                f"source {own.name!r} has {own.length:,} samples here and {first.length:,} in the "
                "run or in an earlier sampler, so this sampler will fail; give every learner the "
                "same data, and other data another name",
            )
        elif own.length > first.length:
            log_line(
                f"source {own.name!r} grows from {first.length:,} to {own.length:,} samples; the "
                "new samples follow the furthest position that any learner has leased"
            )


def _list_recorded(learner: Learner | Island) -> dict[str, DataSource]:
    """Returns the run's sources by name. With leases, only rank 0 knows them and picks samples."""
    listed = learner._position.sources.named.listed
    if learner.settings.data_mode == "leases" and learner.trainer_record.is_root:
        listed = [source for source, _ in learner._root.data.list_sources()]
    return {source.given_name or source.name: source for source in listed if source.length}


def _is_misspelling(name: str, meant: str) -> bool:
    """Whether two names are nearly equal. Other numbers, as in "web1" and "web2", are no typo."""
    if re.findall(r"\d+", name) != re.findall(r"\d+", meant):
        return False
    return difflib.SequenceMatcher(None, name.lower(), meant.lower()).ratio() >= _MIN_SIMILARITY

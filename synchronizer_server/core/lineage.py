"""The recent versions of each fragment, and the learners merged into them."""

from collections import deque
from collections.abc import Sequence
from enum import StrEnum

from decoupled_diloco.values.versions import Version


class Ancestry(StrEnum):
    """The position of a version relative to our lineage."""

    CURRENT = "current"
    RETAINED = "retained"
    STALE = "stale"
    FOREIGN = "foreign"


class Lineage:
    """Current and retained versions of every fragment.

    Args:
        versions: the current version of each fragment; empty before the seed.
        num_retained: older versions that are kept per fragment, besides the current one.

    Attributes:
        num_fragments: fragments that have a version.
    """

    def __init__(self, versions: Sequence[Version], num_retained: int) -> None:
        self._num_retained = num_retained
        self.start(versions)

    def start(self, versions: Sequence[Version]) -> None:
        """Starts from these versions, with nothing older retained."""
        self._chains = [deque([v], maxlen=self._num_retained + 1) for v in versions]
        self._contributed: list[dict[str, int]] = [{} for _ in versions]
        self._origins = list(versions)
        self.num_fragments = len(versions)

    def current(self, fragment: int) -> Version:
        """The published version of a fragment."""
        return self._chains[fragment][-1]

    def vector(self) -> tuple[Version, ...]:
        """The published version of every fragment."""
        return tuple(chain[-1] for chain in self._chains)

    def advance(self, fragment: int, version: Version) -> None:
        """Appends a newly published version."""
        self._chains[fragment].append(version)

    def before(self, fragment: int) -> Version | None:
        """The newest retained version whose content differs from the current one, or None."""
        chain = self._chains[fragment]
        return next((v for v in reversed(chain) if v.digest != chain[-1].digest), None)

    def retains(self, fragment: int, version: Version) -> bool:
        """Whether a version is the current one or a retained one."""
        return version in self._chains[fragment]

    def restart(self, fragment: int, version: Version) -> None:
        """Replaces the fragment's whole history with one version, after a rollback.

        Older versions stop being valid bases. Rebasing an outer gradient from one of them would
        bring the discarded content back.
        """
        self._chains[fragment] = deque([version], maxlen=self._num_retained + 1)
        self._origins[fragment] = version

    def has_had(self, fragment: int, version: Version, term: int) -> bool:
        """Whether a version that is no longer retained is from ``term``, and not rolled back."""
        origin = self._origins[fragment]
        step = version.global_step
        is_between = origin.global_step < step < self._chains[fragment][0].global_step
        is_of_fragment = step % self.num_fragments == fragment
        return version == origin or (is_between and is_of_fragment and version.term == term)

    def ancestry_of(self, fragment: int, version: Version) -> Ancestry:
        """Classifies ``version``, primarily by its digest.

        An older version that is no longer retained is stale even if it has the current digest.
        Rounds that left the content unchanged may have merged the learner's later work.
        """
        chain = self._chains[fragment]
        older = version.global_step < chain[-1].global_step and version not in chain
        if version.digest == chain[-1].digest:
            return Ancestry.STALE if older else Ancestry.CURRENT
        if not older and any(v.digest == version.digest for v in chain):
            return Ancestry.RETAINED
        ours = [(v.term, v.global_step) for v in chain]
        theirs = version.term, version.global_step
        return Ancestry.FOREIGN if theirs in ours or theirs > ours[-1] else Ancestry.STALE

    def own(self, fragment: int, version: Version) -> Version:
        """Returns the retained version that matches a base. Its term and step may differ."""
        chain = self._chains[fragment]
        if version is chain[-1] or version in reversed(chain):  # nearly always the newest
            return version
        return next((v for v in reversed(chain) if v.digest == version.digest), version)

    def contribute(self, fragment: int, learner_id: str, global_step: int) -> None:
        """Records that the learner contributed to the round ``global_step``."""
        self._contributed[fragment][learner_id] = global_step

    def is_in_round(self, fragment: int, learner_id: str, global_step: int) -> bool:
        """Whether the learner's last contribution went to the round ``global_step``."""
        is_known = 0 <= fragment < self.num_fragments
        return is_known and self._contributed[fragment].get(learner_id) == global_step

    def contributed_since(self, fragment: int, learner_id: str, base: Version) -> bool:
        """Whether the learner's work since ``base`` is already merged, wholly or in part.

        An accepted contribution's base is always older than the version it produces. A base older
        than the learner's last contribution therefore includes merged work.
        """
        if (accepted := self._contributed[fragment].get(learner_id)) is None:
            return False
        # After an update that changed nothing, two versions share a digest. Use the older one.
        known = self.own(fragment, base)
        return base.global_step < accepted or known.global_step < accepted

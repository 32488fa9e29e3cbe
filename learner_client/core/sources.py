"""Decides where a starting learner gets its optimizer state from."""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, NamedTuple


class StateSource(Enum):
    """Where the state may come from. The value describes it in a log."""

    DECLARED = "the script, which restores it by itself"
    GIVEN = "resume_from"
    SNAPSHOT = "the snapshot that has just been restored"
    OWN = "its own checkpoint"
    EARLIER_SNAPSHOT = "the snapshot that was restored last"
    OTHER = "another learner's checkpoint"
    PEER = "a peer"
    SCRIPT = "the script"
    FRESH = "a fresh optimizer"

    @property
    def kind(self) -> str:
        """Its name in the journal and the status."""
        if self in EXACT:
            return "snapshot"
        if self in CHECKPOINTS:
            return "checkpoint"
        return "script" if self is StateSource.DECLARED else self.name.lower()


EXACT: Final = (StateSource.GIVEN, StateSource.SNAPSHOT)
"""The files from which a learner continues exactly, with its data leases. The better is first."""
CHECKPOINTS: Final = (StateSource.OWN, StateSource.EARLIER_SNAPSHOT, StateSource.OTHER)
"""The files that may be older than the fleet's current state. The best is first."""

RECENT_SYNCS: Final = 10
"""A checkpoint younger than this beats a peer, whose state is larger than all missed updates."""
_LONG_SYNCS: Final = 2.0
_LONG_S: Final = 10.0
"""A transfer is long only if it exceeds both limits, so that very short syncs do not count."""
_AGE_PER_WAIT: Final = 4.0
"""A checkpoint beats a long transfer if its age is at most this multiple of the transfer's time."""
_SHORTEST_SAMPLE_S: Final = 1.0


class Wait(NamedTuple):
    """The time until a state has arrived, in seconds and in syncs."""

    seconds: float = 0.0
    num_syncs: float = 0.0


class Download(NamedTuple):
    """The bytes that a learner has received, and the seconds and syncs that this took."""

    num_bytes: int = 0
    seconds: float = 0.0
    num_syncs: float = 0.0

    @property
    def is_measured(self) -> bool:
        """False if it was so short that it shows latency, rather than the speed of the link."""
        return self.num_bytes > 0 and self.seconds >= _SHORTEST_SAMPLE_S

    def wait_for(self, num_bytes: int) -> Wait:
        """Returns the time for further bytes at the same speed; zero without a measurement."""
        factor = num_bytes / self.num_bytes if self.is_measured else 0.0
        return Wait(factor * self.seconds, factor * self.num_syncs)


@dataclass(frozen=True, slots=True)
class Offer:
    """What is known of a source. The defaults assume the best until it has been read.

    Attributes:
        num_steps: the optimizer's own count of its steps.
        num_global_steps: the global steps over which the state was trained since it was fresh.
        age_syncs: the syncs since it was saved; infinite until the join shows them.
        wait: the time that it still needs to arrive.
        may_be_discarded: whether it may hold rounds that a restore of the run has undone.
    """

    source: StateSource
    num_steps: float = math.inf
    num_global_steps: float = math.inf
    age_syncs: float = math.inf
    wait: Wait = field(default_factory=Wait)
    may_be_discarded: bool = False


class Choice(NamedTuple):
    """The best source, and why it is the best."""

    source: StateSource
    reason: str

    def __str__(self) -> str:
        return f"{self.source.value}, because {self.reason}"


def best_source(offers: Iterable[Offer], recover: str) -> Choice:
    """Ranks the sources. A learner asks again whenever it learns more, or a source fails."""
    unused = (StateSource.OWN, StateSource.OTHER, StateSource.PEER) if recover == "params" else ()
    found = {offer.source: offer for offer in offers if offer.source not in unused}
    if StateSource.DECLARED in found:
        return Choice(StateSource.DECLARED, "it has called load_state_dict or assume_restored")
    if exact := next((source for source in EXACT if source in found), None):
        return Choice(exact, "the run continues from there")
    script = found.get(StateSource.SCRIPT)
    peer = found.get(StateSource.PEER)
    files = [found[source] for source in CHECKPOINTS if source in found]
    if script is not None:
        files = [x for x in files if _beats_script(x, script)]
    if files:
        return _checkpoint_or_peer(files[0], peer, recover)
    if peer is not None:
        return Choice(StateSource.PEER, "no checkpoint is used")
    if script is not None:
        return Choice(
            StateSource.SCRIPT, "no checkpoint has more steps, and no peer gave its state"
        )
    why = "recover is params" if recover == "params" else "no checkpoint or peer has a state"
    return Choice(StateSource.FRESH, why)


def _beats_script(file: Offer, script: Offer) -> bool:
    if file.source is StateSource.OWN and script.may_be_discarded:
        return True  # Unlike a trainer's, the learner's own checkpoint is checked for that.
    return file.source is not StateSource.OTHER and file.num_steps > script.num_steps


def _checkpoint_or_peer(file: Offer, peer: Offer | None, recover: str) -> Choice:
    is_own = file.source is not StateSource.OTHER
    if is_own and recover != "peer":
        return Choice(file.source, f"recover is {recover}")
    if is_own and file.age_syncs < RECENT_SYNCS:
        return Choice(file.source, f"that is less than {RECENT_SYNCS} syncs old")
    if peer is None:
        return Choice(file.source, "no peer gave its state")
    # After a restart of the whole fleet, the first peer to train may have started fresh.
    if file.num_global_steps > peer.num_global_steps:
        return Choice(file.source, "that was trained over more global steps than the peer's state")
    seconds, num_syncs = peer.wait
    is_long = seconds > _LONG_S and num_syncs > _LONG_SYNCS
    if is_own and is_long and file.age_syncs <= _AGE_PER_WAIT * num_syncs:
        return Choice(
            file.source,
            f"that is {file.age_syncs:.1f} syncs old, and a peer's state would "
            f"take {num_syncs:.1f} more to arrive",
        )
    return Choice(StateSource.PEER, f"its state is newer than {file.source.value}")

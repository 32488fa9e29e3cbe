"""Decides where a starting learner takes its optimizer state from."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Final, NamedTuple


class Source(Enum):
    """A place that may have the state. The value describes it in a log."""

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
        return "script" if self is Source.DECLARED else self.name.lower()


EXACT: Final = (Source.GIVEN, Source.SNAPSHOT)
"""The files from which a learner continues exactly, with its data leases. The better is first."""
CHECKPOINTS: Final = (Source.OWN, Source.EARLIER_SNAPSHOT, Source.OTHER)
"""The files that the fleet may have left behind. The best is first."""


@dataclass(frozen=True, slots=True)
class Offer:
    """What is known of a source. The defaults assume the best until it has been read.

    Attributes:
        source: the source.
        num_steps: the optimizer's own count of its steps.
        num_global_steps: the global steps over which the state was trained since it was fresh.
        is_current: whether it was saved less than one full synchronization ago.
    """

    source: Source
    num_steps: float = math.inf
    num_global_steps: float = math.inf
    is_current: bool = False


class Choice(NamedTuple):
    """The best source, and why it is the best."""

    source: Source
    reason: str

    def __str__(self) -> str:
        return f"{self.source.value}, because {self.reason}"


def best_source(offers: Iterable[Offer], recover: str) -> Choice:
    """Ranks the sources. A learner asks again whenever it learns more, or a source fails.

    Args:
        offers: the sources that may have a state.
        recover: ``peer``, ``checkpoint`` or ``params``.
    """
    found = {offer.source: offer for offer in offers}
    if recover == "params":
        found = {k: x for k, x in found.items() if k not in (Source.OWN, Source.OTHER, Source.PEER)}
    if Source.DECLARED in found:
        return Choice(Source.DECLARED, "it has called load_state_dict or assume_restored")
    if exact := next((source for source in EXACT if source in found), None):
        return Choice(exact, "the run continues from there")
    script, peer = found.get(Source.SCRIPT), found.get(Source.PEER)
    files = [found[source] for source in CHECKPOINTS if source in found]
    if script is not None:
        files = [
            x for x in files if x.source is not Source.OTHER and x.num_steps > script.num_steps
        ]
    if files:
        return _checkpoint_or_peer(files[0], peer, recover)
    if peer is not None:
        return Choice(Source.PEER, "no checkpoint is used")
    if script is not None:
        return Choice(Source.SCRIPT, "no checkpoint has more steps, and no peer gave its state")
    why = "recover is params" if recover == "params" else "no checkpoint or peer has a state"
    return Choice(Source.FRESH, why)


def _checkpoint_or_peer(file: Offer, peer: Offer | None, recover: str) -> Choice:
    if file.source is not Source.OTHER and recover != "peer":
        return Choice(file.source, f"recover is {recover}")
    if file.source is not Source.OTHER and file.is_current:
        return Choice(file.source, "that is less than one full synchronization old")
    if peer is None:
        return Choice(file.source, "no peer gave its state")
    # After a restart of the whole fleet, the first peer to train may have started fresh.
    if file.num_global_steps > peer.num_global_steps:
        return Choice(file.source, "that was trained over more global steps than the peer's state")
    return Choice(Source.PEER, f"its state is newer than {file.source.value}")

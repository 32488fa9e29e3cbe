"""What an engine is made of."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from decoupled_diloco.rpc.claims import Claim
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.telemetry.journal import Journal
from synchronizer_server.core.synchronizer import SynchronizerCore
from synchronizer_server.fragments.commits import Committer
from synchronizer_server.membership.base import Membership
from synchronizer_server.replication.replicas import Replicas
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.runner import Runner
from synchronizer_server.tape.recording import TapeSession


@dataclass(slots=True, kw_only=True)
class Dependencies:
    """What an engine is made of; each part is a seam with more than one implementation.

    Attributes:
        settings: settings of the run.
        core: the state machine.
        membership: who is alive, and under which incarnation.
        committer: persists and publishes.
        tensors_runner: runs tensor work.
        clock: monotonic seconds.
        journal: events worth a figure later.
        max_staged_bytes: bound on pushes under way.
        max_peer_bytes: the same of one learner, and on updates on their way to it.
        refusals: hears of what is refused.
        claim: our claim of leadership, for this term.
        replicas: standbys, and who decides what may be published; None where nobody else can lead.
        heard: takes a claim of leadership; returns whether it is signed. None as above.
        addresses: of all synchronizers, ours first; empty as above.
        tape: records the tape; None where there is none.
    """

    settings: RunSettings
    core: SynchronizerCore
    membership: Membership
    committer: Committer
    tensors_runner: Runner
    clock: Callable[[], float]
    journal: Journal
    max_staged_bytes: int
    max_peer_bytes: int
    refusals: Refusals
    claim: Claim
    replicas: Replicas | None = None
    heard: Callable[[Claim], bool] | None = None
    addresses: tuple[str, ...] = ()
    tape: TapeSession | None = None

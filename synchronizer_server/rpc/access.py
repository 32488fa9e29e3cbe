"""Who may call what: one table, of every method that a synchronizer serves."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from decoupled_diloco.rpc.channel import MAX_MESSAGE_BYTES
from decoupled_diloco.security.identity import Role
from decoupled_diloco.v1 import buffers_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb

_SYNCHRONIZER: Final = "/decoupled_diloco.v1.SynchronizerService/"
_ADMIN: Final = "/decoupled_diloco.v1.AdminService/"
_REPLICATION: Final = "/decoupled_diloco.v1.ReplicationService/"

DEAR: Final = 20.0
"""Weight of a call that compares layouts, begins a watch, lists learners or changes the run."""

MAX_BYTES: Final = 512 * 1024
"""Largest message that is decoded, chunks of bulk aside: it names every fragment of a run at most.
In memory a message may be 30 times as large as on the wire."""

LearnerIdOf = Callable[[Any], str | None]
"""Gives the learner for whom a message speaks; None where it speaks for nobody."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """What holds for a method.

    Attributes:
        roles: who may call it.
        speaker: for which learner a message of it speaks: that one alone may send it.
        weight: as how many messages a call counts where its peer is held back.
        max_bytes: largest message of it that is decoded.
        is_bulk: True where it carries chunks, which are as large as a message may be.
        is_paced: False where its messages are read as fast as they come.
        begins: True where a peer begins to take part: from where is logged whenever that changes.
    """

    roles: frozenset[Role]
    learner_id_of: LearnerIdOf = lambda _: None
    weight: float = 1.0
    max_bytes: int = MAX_BYTES
    is_bulk: bool = False
    is_paced: bool = True
    begins: bool = False


def _field(message: pb.JoinRequest | pb.LeaseDataRequest | pb.LeaveRequest) -> str | None:
    return str(message.learner_id)


def _hello(message: pb.ReportRequest | pb.RecoverRequest) -> str | None:
    return str(message.hello.learner_id) if message.WhichOneof("kind") == "hello" else None


def _header(message: pb.PushRequest | buffers_pb2.OfferBuffersRequest) -> str | None:
    return str(message.header.learner_id) if message.WhichOneof("kind") == "header" else None


def _watcher(message: pb.WatchRequest) -> str | None:
    """An observer, which has no incarnation, may take any name."""
    return str(message.watcher_id) if message.HasField("incarnation") else None


def _fetcher(message: buffers_pb2.FetchBuffersRequest) -> str | None:
    return str(message.learner_id) or None


_LEARNERS: Final = frozenset({Role.LEARNER})
_READERS: Final = frozenset({Role.LEARNER, Role.VIEWER, Role.OPERATOR})
OPERATORS: Final = frozenset({Role.OPERATOR})
"""Who changes a run: every such call is logged."""

RULES: Final[dict[str, Rule]] = {
    # It names every tensor of the model.
    _SYNCHRONIZER + "Join": Rule(
        roles=_LEARNERS, learner_id_of=_field, weight=DEAR, max_bytes=MAX_MESSAGE_BYTES, begins=True
    ),
    _SYNCHRONIZER + "Report": Rule(roles=_LEARNERS, learner_id_of=_hello),
    _SYNCHRONIZER + "Push": Rule(roles=_LEARNERS, learner_id_of=_header, is_bulk=True),
    _SYNCHRONIZER + "Watch": Rule(
        roles=_READERS,
        learner_id_of=_watcher,
        weight=DEAR,
        max_bytes=4 * MAX_BYTES,  # with a digest for every fragment
    ),
    _SYNCHRONIZER + "Recover": Rule(roles=_LEARNERS, learner_id_of=_hello, is_bulk=True),
    _SYNCHRONIZER + "LeaseData": Rule(roles=_LEARNERS, learner_id_of=_field),
    _SYNCHRONIZER + "Leave": Rule(roles=_LEARNERS, learner_id_of=_field),
    _SYNCHRONIZER + "OfferBuffers": Rule(roles=_LEARNERS, learner_id_of=_header, is_bulk=True),
    _SYNCHRONIZER + "FetchBuffers": Rule(roles=_READERS, learner_id_of=_fetcher, weight=DEAR),
    # Everybody asks who leads.
    _ADMIN + "GetRun": Rule(roles=frozenset(Role), weight=DEAR),
    _ADMIN + "GetStatus": Rule(
        roles=frozenset({Role.VIEWER, Role.OPERATOR, Role.SYNCHRONIZER}), weight=DEAR
    ),
    _ADMIN + "SetQuorum": Rule(roles=OPERATORS, weight=DEAR),
    _ADMIN + "DrainLearner": Rule(roles=OPERATORS, weight=DEAR),
    _ADMIN + "TakeSnapshot": Rule(roles=OPERATORS, weight=DEAR),
    _ADMIN + "RollBackFragment": Rule(roles=OPERATORS, weight=DEAR),
    _ADMIN + "Promote": Rule(roles=OPERATORS, weight=DEAR),
    _REPLICATION + "Replicate": Rule(
        roles=frozenset({Role.SYNCHRONIZER}), max_bytes=MAX_MESSAGE_BYTES, begins=True
    ),
    # Whoever may connect may measure the way here; the service bounds streams and bytes.
    "/decoupled_diloco.v1.ProbeService/Probe": Rule(
        roles=frozenset(Role), weight=DEAR, max_bytes=1024, is_bulk=True
    ),
    # An owner tells of every push of every learner, and those are held back where they arrive.
    "/decoupled_diloco.v1.OwnerService/Own": Rule(
        roles=frozenset({Role.SYNCHRONIZER}), is_bulk=True, is_paced=False, begins=True
    ),
}
"""Every method of our protos."""

PUBLIC: Final = "/grpc.health.v1.Health/"
"""Methods that are served to everybody who can connect: they say whether a synchronizer serves, and
nothing else. Probes of container engines have no certificate."""

DENY_ALL: Final = Rule(roles=frozenset())
"""Of a method that the table does not have."""

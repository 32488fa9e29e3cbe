"""The access rules of every method that a synchronizer serves."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final

from decoupled_diloco.rpc.channel import MAX_MESSAGE_BYTES
from decoupled_diloco.security.identity import MEMBERS, STATUS_READERS, Identity, Role, relay_id
from decoupled_diloco.v1 import buffers_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb

_SYNCHRONIZER: Final = "/decoupled_diloco.v1.SynchronizerService/"
_ADMIN: Final = "/decoupled_diloco.v1.AdminService/"
_AUTHORITY: Final = "/decoupled_diloco.v1.AuthorityService/"
_SHARD: Final = "/decoupled_diloco.v1.ShardService/"
_REPLICATION: Final = "/decoupled_diloco.v1.ReplicationService/"

HEAVY: Final = 20.0
"""Weight of a call that compares layouts, begins a watch, lists learners or changes the run."""

MAX_BYTES: Final = 512 * 1024
"""Size limit of messages other than chunks, enough to name every fragment of a run.

A decoded message may take 30 times its wire size in memory.
"""

Download = pb.WatchRequest | pb.FetchRangeRequest | pb.OfferStripesRequest | pb.OpenStripeRequest

LearnerIdOf = Callable[[Any], str | None]
"""Returns the learner id that a message claims, or None if it claims none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """The access rule and limits of one method.

    Attributes:
        roles: the roles that may call it.
        viewer_prefix: how the name of a viewer must begin.
        learner_id_of: returns the learner that a message names; only that learner may send it.
            A relay names itself with its `relay_id`.
        relays: the roles that may pass on the messages of any learner.
        weight: the number of messages that a call counts as in the rate limit.
        is_light: whether a call with this request counts as only one message instead.
        max_bytes: size limit of its messages, other than chunks.
        is_bulk: whether it carries chunks, which have a larger size limit.
        large_chunks: its type of message, if that may be a chunk of up to `MAX_CHUNK_BYTES`.
        is_paced: whether its messages are rate-limited.
        begins: whether it starts a peer's session. The peer's address is logged when it changes.
    """

    roles: frozenset[Role]
    viewer_prefix: str = ""
    learner_id_of: LearnerIdOf = lambda _: None
    relays: frozenset[Role] = frozenset()
    weight: float = 1.0
    is_light: Callable[[Any], bool] = lambda _: False
    max_bytes: int = MAX_BYTES
    is_bulk: bool = False
    large_chunks: type[pb.PushRequest] | None = None
    is_paced: bool = True
    begins: bool = False

    def allows(self, peer: Identity) -> bool:
        """Whether a peer may call the method."""
        is_named = peer.role is not Role.VIEWER or peer.name.startswith(self.viewer_prefix)
        return peer.role in self.roles and is_named


def _field(message: pb.JoinRequest | pb.LeaseDataRequest | pb.LeaveRequest) -> str | None:
    return str(message.learner_id)


def _hello(message: pb.ReportRequest | pb.RecoverRequest) -> str | None:
    return str(message.hello.learner_id) if message.WhichOneof("kind") == "hello" else None


def _header(message: pb.PushRequest | buffers_pb2.OfferBuffersRequest) -> str | None:
    return str(message.header.learner_id) if message.WhichOneof("kind") == "header" else None


def _watcher(message: Download) -> str | None:
    """An observer, which has no incarnation, may take any name."""
    return str(message.watcher_id) if message.HasField("incarnation") else None


def _is_frequent(message: pb.FetchRangeRequest | pb.WatchRequest) -> bool:
    """Every rank fetches a part of each update, and a reader fetches all ranges of a cut."""
    return bool(message.range.stop or message.range.is_of_cut)


def _site(message: pb.RelayRequest) -> str | None:
    return relay_id(message.hello.site) if message.WhichOneof("kind") == "hello" else None


def _fetcher(message: buffers_pb2.FetchBuffersRequest) -> str | None:
    return str(message.learner_id) or None


_LEARNERS: Final = frozenset({Role.LEARNER})
_RELAYS: Final = frozenset({Role.RELAY})
_SYNCHRONIZERS: Final = frozenset({Role.SYNCHRONIZER})
_READERS: Final = frozenset({Role.LEARNER, Role.VIEWER, Role.OPERATOR})
OPERATORS: Final = frozenset({Role.OPERATOR})
"""The roles that may change a run. Every such call is logged."""

_STRIPES: Final = Rule(roles=_READERS | _RELAYS | _SYNCHRONIZERS, learner_id_of=_watcher)

RULES: Final[dict[str, Rule]] = {
    # It names every tensor of the model.
    _SYNCHRONIZER + "Join": Rule(
        roles=_LEARNERS,
        learner_id_of=_field,
        weight=HEAVY,
        max_bytes=MAX_MESSAGE_BYTES,
        begins=True,
    ),
    _SYNCHRONIZER + "Report": Rule(roles=_LEARNERS, learner_id_of=_hello),
    _SYNCHRONIZER + "Push": Rule(
        roles=_LEARNERS | _RELAYS, learner_id_of=_header, is_bulk=True, large_chunks=pb.PushRequest
    ),
    _SYNCHRONIZER + "Watch": Rule(
        roles=_READERS | _RELAYS,
        learner_id_of=_watcher,
        weight=HEAVY,
        # Release 0.8.0 makes the three calls below through Watch.
        is_light=lambda x: _is_frequent(x) or bool(x.stripe or x.asks_for_stripes),
        max_bytes=4 * MAX_BYTES,  # with a digest for every fragment
    ),
    _SYNCHRONIZER + "FetchRange": Rule(
        roles=_READERS | _RELAYS, learner_id_of=_watcher, weight=HEAVY, is_light=_is_frequent
    ),
    # A standby stripes its replication stream. Neither call reveals anything by itself.
    _SYNCHRONIZER + "OfferStripes": _STRIPES,
    _SYNCHRONIZER + "OpenStripe": _STRIPES,
    _SYNCHRONIZER + "LendCut": Rule(roles=_READERS, weight=HEAVY, max_bytes=4 * MAX_BYTES),
    _SYNCHRONIZER + "GetSeedProgress": Rule(roles=_READERS, weight=HEAVY),
    _SYNCHRONIZER + "Recover": Rule(roles=_LEARNERS, learner_id_of=_hello, is_bulk=True),
    _SYNCHRONIZER + "LeaseData": Rule(roles=_LEARNERS, learner_id_of=_field),
    _SYNCHRONIZER + "Leave": Rule(roles=_LEARNERS, learner_id_of=_field),
    _SYNCHRONIZER + "OfferBuffers": Rule(roles=_LEARNERS, learner_id_of=_header, is_bulk=True),
    _SYNCHRONIZER + "FetchBuffers": Rule(roles=_READERS, learner_id_of=_fetcher, weight=HEAVY),
    # A relay answers for every learner of its site, whose calls the leader has rate-limited.
    _SYNCHRONIZER + "Relay": Rule(
        roles=_RELAYS,
        learner_id_of=_site,
        weight=HEAVY,
        max_bytes=MAX_MESSAGE_BYTES,
        is_paced=False,
        begins=True,
    ),
    # Every role uses it to find the leader.
    _ADMIN + "GetRun": Rule(roles=MEMBERS, weight=HEAVY),
    _ADMIN + "GetStatus": Rule(roles=STATUS_READERS, weight=HEAVY),
    _ADMIN + "SetQuorum": Rule(roles=OPERATORS, weight=HEAVY),
    _ADMIN + "DrainLearner": Rule(roles=OPERATORS, weight=HEAVY),
    _ADMIN + "TakeSnapshot": Rule(roles=OPERATORS, weight=HEAVY),
    _ADMIN + "RollBackFragment": Rule(roles=OPERATORS, weight=HEAVY),
    _ADMIN + "Promote": Rule(roles=OPERATORS, weight=HEAVY),
    # Other viewers, such as a dashboard's, stay read-only.
    _ADMIN + "RecordEvaluation": Rule(
        roles=OPERATORS | {Role.VIEWER}, viewer_prefix="evaluator", weight=HEAVY
    ),
    # The service limits the name and role that each caller gets.
    _AUTHORITY + "Enroll": Rule(roles=_LEARNERS | _RELAYS | {Role.CODE}, weight=HEAVY),
    _AUTHORITY + "Invite": Rule(roles=OPERATORS, weight=HEAVY),
    _AUTHORITY + "Revoke": Rule(roles=OPERATORS | _SYNCHRONIZERS, weight=HEAVY),
    _AUTHORITY + "ListRevoked": Rule(roles=_RELAYS, weight=HEAVY),
    _REPLICATION + "Replicate": Rule(
        roles=_SYNCHRONIZERS, max_bytes=MAX_MESSAGE_BYTES, begins=True
    ),
    # Every role may measure its link. The service limits streams and bytes.
    "/decoupled_diloco.v1.ProbeService/Probe": Rule(
        roles=MEMBERS, weight=HEAVY, max_bytes=1024, is_bulk=True
    ),
    # The leader commands for every learner, whose calls it has already rate-limited.
    _SHARD + "Control": Rule(
        roles=_SYNCHRONIZERS, max_bytes=MAX_MESSAGE_BYTES, is_paced=False, begins=True
    ),
    _SHARD + "Read": Rule(roles=_SYNCHRONIZERS),
    _SHARD + "Write": Rule(roles=_SYNCHRONIZERS, is_bulk=True),
}
"""The rule of every method in the project's protos."""


def _relayed(rule: Rule) -> Rule:
    return replace(rule, roles=rule.roles | _SYNCHRONIZERS, relays=_SYNCHRONIZERS, weight=1.0)


SHARD_RULES: Final = RULES | {
    _SYNCHRONIZER + name: _relayed(RULES[_SYNCHRONIZER + name])
    for name in ("Push", "Watch", "FetchRange", "OfferStripes", "OpenStripe")
}
"""The rules at a relay, and at a shard, where the leader also sends and fetches for learners."""

REFLECTION_SERVICES: Final = (
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
)
REFLECTION_RULES: Final = {
    f"/{name}/ServerReflectionInfo": RULES[_ADMIN + "GetStatus"] for name in REFLECTION_SERVICES
}
"""Server reflection is open to the same roles as the status."""

PUBLIC: Final = "/grpc.health.v1.Health/"
"""Prefix of the health methods, which need no identity.

They reveal only whether the synchronizer is serving, and container probes have no certificate.
"""

DENY_ALL: Final = Rule(roles=frozenset())
"""The rule of a method that is missing from the table."""

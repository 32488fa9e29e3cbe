"""Decodes what a peer supports, and adapts messages for peers of earlier releases.

The first message of a stream is decoded once. The code that serves the stream then asks the
resulting value, and need not know which wire field or release implies an ability.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import asdict, dataclass, fields
from typing import Self

from decoupled_diloco.codecs import agreed_chunk_bytes
from decoupled_diloco.compat.wire import basic_name
from decoupled_diloco.config.fields import newer_defaults
from decoupled_diloco.outer import OuterOptimizer
from decoupled_diloco.protocol import (
    PROTOCOL_VERSION,
    UNNEGOTIATED,
    ProtocolRange,
    agree,
    answered,
    ours,
    protocol_range,
)
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import replication_pb2, shard_pb2, synchronizer_pb2
from decoupled_diloco.values.versions import DigestKind


@dataclass(frozen=True, slots=True, kw_only=True)
class StandbySupport:
    """The abilities of a standby. One of release 0.1.0 has protocol 1 and none of the others.

    Attributes:
        protocol: the negotiated protocol version.
        keeps_buffers: whether it stores the model's buffers.
        keeps_positions: whether it stores the data positions.
        keeps_curves: whether it stores the run's curves.
        max_curve_names: the most names of evaluations that it reads. Release 0.6.0 takes 32.
        applies_log: whether it takes log entries. Otherwise it needs whole states, and records
            with SHA-256 digests.
        max_entries: the most log entries of one fragment in a record. Release 0.7.0 takes 12.
        knows_auto_strategy: whether it takes the strategy that the leader chooses for ``auto``.
    """

    protocol: int
    keeps_buffers: bool
    keeps_positions: bool
    keeps_curves: bool
    max_curve_names: int
    applies_log: bool
    max_entries: int
    knows_auto_strategy: bool

    @classmethod
    def of(cls, hello: replication_pb2.ReplicateHello) -> Self:
        """Decodes a hello. Raises MALFORMED or PROTOCOL_MISMATCH."""
        theirs = protocol_range(
            hello.protocol_version, hello.newest_protocol_version, fallback=UNNEGOTIATED
        )
        return cls(
            protocol=agree(theirs, us="the leader", them=f"standby {hello.standby_id}"),
            keeps_buffers=hello.keeps_buffers,
            keeps_positions=hello.keeps_positions,
            keeps_curves=hello.keeps_curves,
            max_curve_names=hello.max_curve_names or 32,
            applies_log=hello.applies_log,
            max_entries=hello.max_entries or 12,
            knows_auto_strategy=hello.keeps_buffers,  # Both came with release 0.2.0.
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaderSupport:
    """The abilities of the leader that a standby follows.

    Attributes:
        protocol: the protocol version that it chose for the stream.
        takes_progress: whether it reads reports of a record that is still arriving.
        offers_stripes: whether a standby may ask it for stripes; new in release 0.5.0.
    """

    protocol: int
    takes_progress: bool
    offers_stripes: bool

    @classmethod
    def of(cls, run: replication_pb2.ReplicateRun) -> Self:
        """Decodes the answer to a hello. Raises PROTOCOL_MISMATCH."""
        protocol = answered(run.protocol_version, us="the standby", them="the leader")
        return cls(
            protocol=protocol, takes_progress=run.takes_progress, offers_stripes=run.offers_stripes
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardSupport:
    """The abilities of a shard. One of release 0.2.0 has none of them, and takes no parts.

    Attributes:
        can_damp: whether it scales a round's merged gradient as told.
        can_freeze: whether it leaves frozen pieces as they are; new in release 0.4.0.
        handles_snapshots: whether it writes and reads its ranges of a snapshot itself.
        serves_relays: whether it accepts relays' sums and serves their fetches; new in 0.4.0.
        keeps_cuts: whether it keeps replaced versions for readers; new in release 0.5.0.
    """

    can_damp: bool = False
    can_freeze: bool = False
    handles_snapshots: bool = False
    serves_relays: bool = False
    keeps_cuts: bool = False

    @classmethod
    def of(cls, info: shard_pb2.ShardInfo) -> Self:
        """Decodes the answer to a hello."""
        return cls(
            can_damp=info.can_damp,
            can_freeze=info.can_freeze,
            handles_snapshots=info.handles_snapshots,
            serves_relays=info.serves_relays,
            keeps_cuts=info.keeps_cuts,
        )

    @classmethod
    def common_to(cls, shards: Collection[Self]) -> Self:
        """Returns the abilities that all these shards have. Without shards, none is lacking."""
        names = (field.name for field in fields(cls))
        return cls(**{name: all(getattr(shard, name) for shard in shards) for name in names})


@dataclass(frozen=True, slots=True, kw_only=True)
class ReporterSupport:
    """The abilities of a learner on its report stream. One of release 0.1.0 has none of them.

    Attributes:
        reports_preparing: whether it sends `PushPreparing` between a pull and its push.
        reads_pull_schedule: whether it accepts a schedule as part of a pull.
    """

    reports_preparing: bool
    reads_pull_schedule: bool

    @classmethod
    def of(cls, hello: synchronizer_pb2.ReportHello) -> Self:
        """Decodes a hello."""
        return cls(
            reports_preparing=hello.reports_preparing, reads_pull_schedule=hello.reads_pull_schedule
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class WatcherSupport:
    """The abilities of a learner or an observer that receives updates.

    One of release 0.1.0 has protocol 1, checks only SHA-256, and has none of the others.

    Attributes:
        knows_all_codecs: whether it knows the codecs that are not basic; see `basic_name`.
        protocol: the protocol version, which selects the checksum of payloads.
        digest_kind: the digest by which it verifies a published copy.
        fetches_ranges: whether it can fetch updates from shards.
        fetches_parts: whether it is an island that fetches them in parts, also from the leader.
        wants_one_caught_up: whether it needs only the first `CaughtUp`.
        max_chunk_bytes: the largest chunk that both sides accept.
    """

    knows_all_codecs: bool
    protocol: int
    digest_kind: DigestKind
    fetches_ranges: bool
    fetches_parts: bool
    wants_one_caught_up: bool
    max_chunk_bytes: int

    @classmethod
    def of(cls, request: synchronizer_pb2.WatchRequest) -> Self:
        """Decodes a request, which carries no protocol version."""
        is_current = request.checks_xxh3
        return cls(
            knows_all_codecs=is_current,
            protocol=PROTOCOL_VERSION if is_current else UNNEGOTIATED,
            digest_kind=DigestKind.XXH3 if is_current else DigestKind.SHA256,
            fetches_ranges=is_current and request.fetches_ranges,
            fetches_parts=is_current and request.fetches_parts,
            wants_one_caught_up=request.wants_one_caught_up,
            max_chunk_bytes=agreed_chunk_bytes(request.max_chunk_bytes),
        )

    def codec_name(self, codec: str) -> str:
        """Returns the name by which the watcher knows a codec."""
        return codec if self.knows_all_codecs else basic_name(codec)


def settings_as_text(settings: RunSettings, protocol: int) -> dict[str, object]:
    """Returns the settings to send to a standby. They are text, because JSON has no infinity."""
    values = asdict(settings)
    # A standby refuses settings that its release lacks, so omit them unless the run uses them.
    unknown = ("error_feedback", "outer_optimizer") if protocol == UNNEGOTIATED else ()
    for name in (*unknown, *newer_defaults(RunSettings)):
        if values[name] == getattr(RunSettings(), name):
            del values[name]
    return {name: str(value) for name, value in values.items()}


def comparable_settings(
    settings: RunSettings, received: dict[str, object], leader: ProtocolRange
) -> tuple[dict[str, object], dict[str, object]]:
    """Returns the standby's and the leader's settings in a form in which they must be equal.

    Settings that only a newer leader knows are dropped. Settings that an older leader lacks count
    as their defaults, because any other value would change the run at a failover.
    """
    newest = ours().newest
    omitted = {name: str(value) for name, value in newer_defaults(RunSettings).items()}
    mine = omitted | settings_as_text(settings, newest)
    theirs = omitted | received
    if leader.newest > newest:
        theirs = {name: value for name, value in theirs.items() if name in mine}
    elif leader.newest < newest:
        theirs = settings_as_text(RunSettings(run_id=settings.run_id), newest) | theirs
    return mine, theirs


def knows_flattening(info: shard_pb2.ShardInfo, settings: RunSettings) -> bool:
    """Whether a shard has the run's kind of flattening, and leaves it out when it is told to.

    Shards can leave it out since release 0.6.0, and spare lookup tables since 0.7.0.
    """
    if OuterOptimizer.named(settings.outer_optimizer).spares_lookup_tables:
        return info.can_skip_flattening and info.can_spare_tables
    return info.can_skip_flattening

"""Decodes what a peer supports, and adapts messages for peers of earlier releases.

The first message of a stream is decoded once. The code that serves the stream then asks the
resulting value, and need not know which wire field or release implies an ability.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Final, Self

from decoupled_diloco.protocol import UNNEGOTIATED, Spoken, agree, ours, spoken_from
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import replication_pb2


@dataclass(frozen=True, slots=True, kw_only=True)
class StandbySupport:
    """The abilities of a standby. One of release 0.1.0 has protocol 1 and none of the others.

    Attributes:
        protocol: the negotiated protocol version.
        keeps_buffers: whether it stores the model's buffers.
        applies_log: whether it takes log entries. Otherwise it needs whole states, and records
            with SHA-256 digests.
    """

    protocol: int
    keeps_buffers: bool
    applies_log: bool

    @classmethod
    def of(cls, hello: replication_pb2.ReplicateHello) -> Self:
        """Decodes a hello. Raises MALFORMED or PROTOCOL_MISMATCH."""
        theirs = spoken_from(
            hello.protocol_version, hello.newest_protocol_version, fallback=UNNEGOTIATED
        )
        return cls(
            protocol=agree(theirs, us="the leader", them=f"standby {hello.standby_id}"),
            keeps_buffers=hello.keeps_buffers,
            applies_log=hello.applies_log,
        )


_NEWER_SETTINGS: Final = (
    "error_feedback_decay",
    "outer_tile",
    "loss_tolerance",
    "stall_after_s",
)
"""Settings that release 0.1.0 does not know. They are sent only if they differ from the default."""


def settings_as_text(settings: RunSettings, protocol: int) -> dict[str, object]:
    """Returns the settings to send to a standby. They are text, because JSON has no infinity."""
    values = asdict(settings)
    # An older standby refuses unknown settings, which is right only if the run uses them.
    unknown = ("error_feedback", "outer_optimizer") if protocol == UNNEGOTIATED else ()
    for name in (*unknown, *_NEWER_SETTINGS):
        if values[name] == getattr(RunSettings(), name):
            del values[name]
    return {name: str(value) for name, value in values.items()}


def comparable_settings(
    settings: RunSettings, received: dict[str, object], leader: Spoken
) -> tuple[dict[str, object], dict[str, object]]:
    """Returns the standby's and the leader's settings in a form in which they must be equal.

    Settings that only a newer leader knows are dropped. Those that an older leader lacks count as
    their defaults, because any other value would change the run at a failover.
    """
    newest = ours().newest
    omitted = {name: str(getattr(RunSettings(), name)) for name in _NEWER_SETTINGS}
    mine, theirs = omitted | settings_as_text(settings, newest), omitted | received
    if leader.newest > newest:
        theirs = {name: value for name, value in theirs.items() if name in mine}
    elif leader.newest < newest:
        theirs = settings_as_text(RunSettings(run_id=settings.run_id), newest) | theirs
    return mine, theirs

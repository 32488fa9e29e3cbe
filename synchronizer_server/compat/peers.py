"""Decodes what a peer supports, and adapts messages for peers of earlier releases.

The first message of a stream is decoded once. The code that serves the stream then asks the
resulting value, and need not know which wire field or release implies an ability.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

from decoupled_diloco.protocol import (
    answered,
)
from decoupled_diloco.v1 import replication_pb2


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

"""How a learner reaches a synchronizer."""

from __future__ import annotations

from learner_client.transport.base import Transport
from learner_client.transport.grpc import GrpcTransport
from learner_client.transport.switching import SwitchingTransport

__all__ = ["GrpcTransport", "SwitchingTransport", "Transport"]

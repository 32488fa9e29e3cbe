"""Constants of striping, which spreads one payload over several TCP connections.

One connection carries at most a send buffer per round trip: with Linux's default of 4 MiB, that is
335 Mbit/s at 100 ms. A transfer has a main stream, and a stripe on each extra connection.
"""

from __future__ import annotations

from typing import Final

MAX_CONNECTIONS: Final = 8
"""The most connections that carry one payload, including the main stream's."""

MIN_STRIPED_BYTES: Final = 4 * 1024 * 1024
"""A smaller payload fits into one connection's send buffer and is never striped."""

STRIPE_CHUNK_BYTES: Final = 256 * 1024
"""Bytes per chunk of a striped payload.

Only whole chunks count as progress, and each connection gets only a share of a slow link.
"""

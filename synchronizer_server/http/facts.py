"""Collects the data of the status page and encodes it as the object at ``/status.json``."""

import json
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.fault_points import wall
from decoupled_diloco.rpc.plain import to_plain
from decoupled_diloco.storage.curve_files import rows_of
from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.values.curves import Curves, rank_name
from synchronizer_server.core.health.verdict import STORE_HANGS
from synchronizer_server.http.feed import Finish
from synchronizer_server.http.history import History
from synchronizer_server.leader.engine import Engine
from synchronizer_server.membership.redis_client import RedisClient
from synchronizer_server.node.node import Node

FORMAT: Final = 1
"""Version of the JSON format. Adding keys does not change it."""

_MAX_BYTES_PER_S: Final = 1_000_000
"""Maximum data rate to one viewer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sources:
    """The sources of the page's data.

    Attributes:
        node: this process, in any of its roles; read in the event loop.
        metrics: collects metric values in the event loop, and returns a function that renders them
            in a thread.
        history: recent events and weights.
        address: the advertised host:port of this synchronizer.
        store: directory of the store.
        free_bytes: returns its last known free space. Asking a disk that hangs would stop the page.
        durability: the store's durability setting.
        redis: the Redis client; None if membership is in memory.
    """

    node: Node
    metrics: Callable[[], Callable[[], bytes]]
    history: History
    address: str
    peers: tuple[str, ...]
    store: Path
    free_bytes: Callable[[], int | None]
    durability: str
    redis: RedisClient | None


@dataclass(frozen=True, slots=True)
class Frame:
    """The encoded status of the fleet at one moment.

    Attributes:
        body: JSON in one line.
        event: the body as a server-sent event, encoded once for all viewers.
        packed: the event as a block of a gzip stream that began with `GZIP_HEADER`, at a sixth of
            the size. The block refers to no earlier one, so every viewer can get the same bytes.
    """

    body: bytes
    event: bytes
    packed: bytes


GZIP_HEADER: Final = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\xff"


def pack(text: bytes) -> bytes:
    """Compresses text into a block of a gzip stream that the receiver can decode at once."""
    packer = zlib.compressobj(level=1, wbits=-zlib.MAX_WBITS)
    return packer.compress(text) + packer.flush(zlib.Z_FULL_FLUSH)


def sample_frame(sources: Sources) -> Finish[Frame]:
    """Samples the current state for a `Feed`. A large frame is followed by a longer pause."""
    board = sources.node.board
    now = wall()
    remembered = sources.history.view()
    status = board.status()
    engine = None if board.leading is None else board.leading.engine
    curves = Curves() if engine is None else engine.curves.current
    leader = _leader(sources, status)
    redis = None if sources.redis is None else _redis(sources.redis, sources.node, engine)
    store = _store(sources, status, engine)
    published_s = None
    if engine is not None and engine.timings.published_at is not None:
        published_s = engine.clock() - engine.timings.published_at

    def finish(least_s: float) -> tuple[Frame, float]:
        values = {
            "format": FORMAT,
            "time": now,
            "address": sources.address,
            "peers": sources.peers,
            "leader": leader,
            "status": to_plain(status),
            "redis": redis,
            "store": store,
            "published_s": published_s,  # None before this term's first round
            "shares": remembered.shares,
            "losses": [(step, value) for step, _, value in rows_of(curves.training)],
            "evaluations": [
                {"name": name, "points": rows_of(curves.evaluations[name])}
                for name in sorted(curves.evaluations, key=rank_name)
            ],
            "events": [x._asdict() for x in remembered.events],
        }
        body = json.dumps(values, separators=(",", ":"), allow_nan=False).encode()
        pause_s = max(least_s, len(body) / _MAX_BYTES_PER_S)
        body = b'{"pause_s":%.3f,%b' % (pause_s, body[1:])
        event = b"event: status\ndata: %b\n\n" % body
        return Frame(body, event, pack(event)), pause_s

    return finish


def _leader(sources: Sources, status: admin_pb2.GetStatusResponse) -> dict[str, Any] | None:
    """Returns the leader as far as this process knows, or None. An unknown address is empty."""
    claim = status.claim
    if not claim.term:
        return None
    leader = {"leader_id": claim.leader_id, "term": claim.term, "address": sources.address}
    if status.role != "leading":
        election = sources.node.election
        leader["address"] = address = election.leadership.leader_address() if election else ""
        if address and (port := sources.node.leader_page_port()):
            leader["page"] = f"http://{address.rpartition(':')[0]}:{port}/"
    return leader


def _redis(redis: RedisClient, node: Node, engine: Engine | None) -> dict[str, str]:
    """Returns the state of Redis, which is failing if either of its metrics reports a failure."""
    failure = None if engine is None else engine.timings.membership_failure
    lease_fails = node.election is not None and not node.election.leadership.lease_store_answers
    fails = failure is not None or lease_fails
    detail = redis.trouble or str(failure or "it holds invalid data") if fails else ""
    state = "failing" if fails else "unknown" if redis.trouble is None else "working"
    return {"address": redis.where, "state": state, "detail": detail}


def _store(
    sources: Sources, status: admin_pb2.GetStatusResponse, engine: Engine | None
) -> dict[str, Any]:
    failure = "" if engine is None else str(engine.timings.store_failure or "")
    state = "unknown" if engine is None else "failing" if failure else "working"
    return {
        "directory": str(sources.store),
        "durability": sources.durability,
        "state": "hanging" if status.health.reason == STORE_HANGS else state,
        "reason": failure,
        "bytes_free": sources.free_bytes(),
    }

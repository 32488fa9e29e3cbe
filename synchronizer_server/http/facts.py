"""Collects the data of the status page and encodes it as the object at ``/status.json``."""

import dataclasses
import json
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
from synchronizer_server.election.leadership import Leadership
from synchronizer_server.http.history import History
from synchronizer_server.http.metrics import Exposition, ProcessView
from synchronizer_server.leader.engine import Engine
from synchronizer_server.membership.redis_client import RedisClient

FORMAT: Final = 1
"""Version of the JSON format. Adding keys does not change it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sources:
    """The sources of the page's data.

    Attributes:
        view: the current state of this process, shared with the metrics; read in the event loop.
        metrics: collects metric values in the event loop, and returns a function that renders them
            in a thread.
        history: recent events and weights.
        address: the advertised host:port of this synchronizer.
        store: directory of the store.
        free_bytes: returns its last known free space. Asking a disk that hangs would stop the page.
        durability: the store's durability setting.
        redis: the Redis client; None if membership is in memory.
        leadership: this process's side of the election; None without peers.
    """

    view: ProcessView
    metrics: Callable[[], Callable[[], Exposition]]
    history: History
    address: str
    peers: tuple[str, ...]
    store: Path
    free_bytes: Callable[[], int | None]
    durability: str
    redis: RedisClient | None
    leadership: Leadership | None


def sample(sources: Sources) -> Callable[[], bytes]:
    """Samples the current state. Call it in the event loop.

    Returns:
        A function that encodes the sample as one line of JSON. Call it in a thread.
    """
    view = sources.view
    now = wall()
    remembered = sources.history.view()
    status = view.status()
    engine = view.engine()
    curves = Curves() if engine is None else engine.curves.current
    leader = _leader(sources, status)
    redis = None if sources.redis is None else _redis(sources.redis, view, engine)
    store = _store(sources, status, engine)
    published_s = None
    if engine is not None and engine.timings.published_at is not None:
        published_s = engine.clock() - engine.timings.published_at

    def encode() -> bytes:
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
            "events": [dataclasses.asdict(x) for x in remembered.events],
        }
        return json.dumps(values, separators=(",", ":"), allow_nan=False).encode()

    return encode


def _leader(sources: Sources, status: admin_pb2.GetStatusResponse) -> dict[str, Any] | None:
    """Returns the leader as far as this process knows, or None. An unknown address is empty."""
    claim = status.claim
    if not claim.term:
        return None
    leader = {"leader_id": claim.leader_id, "term": claim.term, "address": sources.address}
    if status.role != "leading":
        address = "" if sources.leadership is None else sources.leadership.leader_address()
        leader["address"] = address
        if address and (port := sources.view.leader_page_port()):
            leader["page"] = f"http://{address.rpartition(':')[0]}:{port}/"
    return leader


def _redis(redis: RedisClient, view: ProcessView, engine: Engine | None) -> dict[str, str]:
    """Returns the state of Redis, which is failing if either of its metrics reports a failure."""
    failure = None if engine is None else engine.timings.membership_failure
    fails = failure is not None or view.lease_store_answers() is False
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

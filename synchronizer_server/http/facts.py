"""Collects the data of the status page and encodes it as the object at ``/status.json``."""

from __future__ import annotations

import dataclasses
import json
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.fault_points import wall
from decoupled_diloco.rpc.plain import to_plain
from decoupled_diloco.v1 import admin_pb2
from synchronizer_server.election.leadership import Leadership
from synchronizer_server.http.history import History, HistoryView
from synchronizer_server.http.metrics import Exposition, Source
from synchronizer_server.leader.engine import Engine
from synchronizer_server.membership import RedisClient

FORMAT: Final = 1
"""Version of the JSON format. Adding keys does not change it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sources:
    """The sources of the page's data.

    Attributes:
        source: the current state of this process, shared with the metrics; read in the event loop.
        metrics: collects metric values in the event loop, and returns a function that renders them
            in a thread.
        history: recent events, losses and weights.
        address: the advertised host:port of this synchronizer.
        peers: addresses of the other synchronizers.
        store: directory of the store.
        durability: the store's durability setting.
        redis: the Redis client; None if membership is in memory.
        leadership: this process's side of the election; None without peers.
    """

    source: Source
    metrics: Callable[[], Callable[[], Exposition]]
    history: History
    address: str
    peers: tuple[str, ...]
    store: Path
    durability: str
    redis: RedisClient | None
    leadership: Leadership | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """A self-contained sample of the state, which another thread can encode.

    Attributes:
        time: seconds since the epoch.
        status: the status of this process.
        remembered: recent events, losses and weights.
        leader_address: the leader's address; empty if unknown.
        redis: address, state and detail of Redis; None if membership is in memory.
        store_state: ``working``, ``failing`` or ``unknown``.
        store_failure: reason code of the store's current failure; empty for none.
        published_s: seconds since this term published a round; None before the first.
    """

    time: float
    status: admin_pb2.GetStatusResponse
    remembered: HistoryView
    leader_address: str
    redis: dict[str, str] | None
    store_state: str
    store_failure: str
    published_s: float | None


def take_sample(sources: Sources) -> Sample:
    """Samples the current state. Call it in the event loop."""
    source, leadership = sources.source, sources.leadership
    status, engine = source.status(), source.engine()
    address = sources.address
    if status.role != "leading":
        address = "" if leadership is None else leadership.leader_address()
    store_state, store_failure, published_s = "unknown", "", None
    if engine is not None:
        timings = engine.timings
        store_failure = str(timings.store_failure or "")
        store_state = "failing" if store_failure else "working"
        if timings.published_at is not None:
            published_s = engine.deps.clock() - timings.published_at
    return Sample(
        time=wall(),
        status=status,
        remembered=sources.history.view(),
        leader_address=address,
        redis=None if sources.redis is None else _redis(sources.redis, source, engine),
        store_state=store_state,
        store_failure=store_failure,
        published_s=published_s,
    )


def encode(sources: Sources, seen: Sample) -> bytes:
    """Returns a sample as one line of JSON. Call it in a thread: it queries the file system.

    Args:
        sources: the sources of the page's data.
        seen: the sample.
    """
    remembered = seen.remembered
    values = {
        "format": FORMAT,
        "time": seen.time,
        "address": sources.address,
        "peers": sources.peers,
        "leader": _leader(seen),
        "status": to_plain(seen.status),
        "redis": seen.redis,
        "store": _store(sources, seen),
        "published_s": seen.published_s,
        "shares": remembered.shares,
        "losses": remembered.losses,
        "events": [dataclasses.asdict(x) for x in remembered.events],
    }
    return json.dumps(values, separators=(",", ":"), allow_nan=False).encode()


def _leader(seen: Sample) -> dict[str, Any] | None:
    """Returns the leader as far as this process knows, or None."""
    claim = seen.status.claim
    if not claim.term:
        return None
    return {"leader_id": claim.leader_id, "term": claim.term, "address": seen.leader_address}


def _redis(redis: RedisClient, source: Source, engine: Engine | None) -> dict[str, str]:
    """Returns the state of Redis, which is failing if either of its metrics reports a failure."""
    failure = None if engine is None else engine.timings.membership_failure
    fails = failure is not None or source.lease_store_answers() is False
    detail = redis.trouble or str(failure or "it holds invalid data") if fails else ""
    state = "failing" if fails else "unknown" if redis.trouble is None else "working"
    return {"address": redis.where, "state": state, "detail": detail}


def _store(sources: Sources, seen: Sample) -> dict[str, Any]:
    try:
        num_free: int | None = shutil.disk_usage(sources.store).free
    except OSError:
        num_free = None
    return {
        "directory": str(sources.store),
        "durability": sources.durability,
        "state": seen.store_state,
        "reason": seen.store_failure,
        "bytes_free": num_free,
    }

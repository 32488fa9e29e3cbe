"""The leader lease in Redis."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Collection
from typing import Final

from decoupled_diloco.rpc.claims import Claim
from synchronizer_server.membership import lease_scripts
from synchronizer_server.membership.lease_base import LeaseView
from synchronizer_server.membership.redis_client import MAX_EXACT, RedisClient

_SIGNATURE: Final = re.compile(r"(?:[0-9a-f]{2}){0,64}")
_NUM_HELD: Final = 6
_MAX_TEXT: Final = 1000
"""Maximum length of a leader id or address that is accepted from Redis."""


class RedisLease:
    """A ``LeaseStore`` in Redis. Leases expire by Redis's clock.

    Args:
        client: the process's shared Redis client.
    """

    def __init__(self, client: RedisClient) -> None:
        self._client = client
        self._keys = [client.key(name) for name in ("lease", "term", "in_sync", "in_sync_revision")]
        self._server_id: object = None
        self._server_met_at = 0.0

    async def read(self) -> LeaseView:
        """See ``LeaseStore.read``."""
        return self._view(await self._run(lease_scripts.READ))

    async def acquire(
        self, claim: Claim, *, address: str, timeout_s: float, standby_id: str,
        surveyed_term: int | None = None,
    ) -> LeaseView:  # fmt: skip
        """See ``LeaseStore.acquire``."""
        args = [*self._claimed(claim), address, _milliseconds(timeout_s), standby_id]
        args.append("" if surveyed_term is None else surveyed_term)
        return self._view(await self._run(lease_scripts.ACQUIRE, *args))

    async def renew(
        self, claim: Claim, *, address: str, timeout_s: float, in_sync: Collection[str],
        revision: int, deposes: bool = False,
    ) -> LeaseView:  # fmt: skip
        """See ``LeaseStore.renew``."""
        assert 0 <= revision <= MAX_EXACT, f"revision {revision}"
        args = [*self._claimed(claim), address, _milliseconds(timeout_s)]
        args += [_listed(in_sync), revision, "depose" if deposes else ""]
        return self._view(await self._run(lease_scripts.RENEW, *args))

    async def set_in_sync(
        self, claim: Claim, standby_ids: Collection[str], *, revision: int
    ) -> bool:
        """See ``LeaseStore.set_in_sync``."""
        assert 1 <= revision <= MAX_EXACT, f"revision {revision}"
        args = [*self._claimed(claim), "", 0, _listed(standby_ids), revision]
        return await self._run(lease_scripts.SET_IN_SYNC, *args) == 1

    async def release(self, claim: Claim) -> None:
        """See ``LeaseStore.release``."""
        await self._run(lease_scripts.RELEASE, *self._claimed(claim))

    async def _run(self, script: str, *args: str | int) -> object:
        return await self._client.run(script, self._keys, *args, replicated=True)

    def _claimed(self, claim: Claim) -> list[str | int]:
        assert claim.run_id == self._client.run_id, "a lease serves one run"
        assert 1 <= claim.term <= MAX_EXACT, f"term {claim.term}"
        assert 0 < len(claim.leader_id) <= _MAX_TEXT, "a leader has an id"
        return [claim.run_id, claim.term, claim.leader_id, claim.signature.hex()]

    def _view(self, answer: object) -> LeaseView:
        client = self._client
        if not isinstance(answer, list) or len(answer) != 4:
            raise client.malformed("lease", answer)
        held, term, in_sync, server = answer
        holder, address, remaining_s = (None, "", 0.0) if held is None else self._holder(held)
        known = 0 if term is None else client.term("term", term)
        ids = self._ids(in_sync)
        if in_sync is None and (holder is not None or known):
            ids = frozenset()  # the list was lost, so no store counts as in sync
        return LeaseView(
            holder=holder,
            address=address,
            remaining_s=remaining_s,
            term=known,
            in_sync=ids,
            uptime_s=self._uptime_s(server),
        )

    def _uptime_s(self, server: object) -> float:
        """Returns a lower bound for the uptime of the server that has just answered."""
        server_id: object
        match server:
            case [bytes(server_id), int(num_seconds)]:
                pass
            case _:  # Without INFO, any connection that broke may have been a restart.
                server_id = self._client.num_failures
                num_seconds = 0
        now = time.monotonic()
        if server_id != self._server_id:
            self._server_id = server_id
            self._server_met_at = now
        # Redis subtracts two times in whole seconds, so its count can be almost one too high.
        return max(num_seconds - 1, now - self._server_met_at)

    def _holder(self, held: object) -> tuple[Claim, str, float]:
        client = self._client
        if not isinstance(held, list) or len(held) != _NUM_HELD or not isinstance(held[5], int):
            raise client.malformed("lease", held)
        run_id, leader_id, signature, address = (
            client.text("lease", held[i]) for i in (0, 2, 3, 4)
        )
        is_ours = run_id == client.run_id and leader_id and _SIGNATURE.fullmatch(signature)
        if not is_ours or max(len(leader_id), len(address)) > _MAX_TEXT:
            raise client.malformed("lease", held)
        claim = Claim(
            run_id=run_id,
            term=client.term("lease", held[1]),
            leader_id=leader_id,
            signature=bytes.fromhex(signature),
        )
        return claim, address, held[5] / 1e3

    def _ids(self, value: object) -> frozenset[str] | None:
        if value is None:
            return None
        text = self._client.text("in_sync", value)
        if text == lease_scripts.FORGOTTEN:
            return None
        try:
            ids = json.loads(text)
        except (ValueError, RecursionError):
            raise self._client.malformed("in_sync", text) from None
        if not isinstance(ids, list) or not all(isinstance(store_id, str) for store_id in ids):
            raise self._client.malformed("in_sync", text)
        return frozenset(ids)


def _milliseconds(timeout_s: float) -> int:
    assert timeout_s > 0, f"a lease of {timeout_s} s"
    return max(1, round(timeout_s * 1e3))


def _listed(ids: Collection[str]) -> str:
    # Redis compares the ids as they come; no escapes, so that both sides read the same bytes
    return json.dumps(sorted(set(ids)), ensure_ascii=False)

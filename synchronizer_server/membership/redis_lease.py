"""The lease store: the leader lease in Redis."""

import json
import re
import time
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

import msgspec

from decoupled_diloco.rpc.claims import Claim
from synchronizer_server.membership.redis_client import MAX_EXACT, RedisClient
from synchronizer_server.membership.scripts import TERM

_SIGNATURE: Final = re.compile(r"(?:[0-9a-f]{2}){0,64}")
_NUM_HELD: Final = 6
_MAX_TEXT: Final = 1000
"""Maximum length of a leader id or address that is accepted from Redis."""

# The Lua scripts of the leader lease. Redis runs each of them atomically.
#
# KEYS[1] is an expiring hash with the holder's claim and address. KEYS[2] is the highest term.
# KEYS[3] is the in-sync set as a JSON list. KEYS[4] is the revision of that set in this term. The
# last three never expire. Redis has no state for the run if there is no term, list or holder, or if
# a leader of release 0.8.0 replaced the list with ``forgotten``.
#
# The first arguments are always a claim: ARGV[1] run id, ARGV[2] term, ARGV[3] leader id, ARGV[4]
# signature (hex), ARGV[5] address, ARGV[6] lease duration in milliseconds. Invalid stored data
# stops a script with ``MALFORMED`` before it writes anything.
FORGOTTEN: Final = "forgotten"
"""Release 0.8.0 replaces the in-sync list with this when its leader finds its store lost."""

_STATE: Final = (
    TERM
    + f"local FORGOTTEN = '{FORGOTTEN}'"
    + """
local fields = {'run_id', 'term', 'leader_id', 'signature', 'address'}
local function holder()
  local left = redis.call('PTTL', KEYS[1])
  if left == -2 then return nil end
  local found = redis.call('HMGET', KEYS[1], unpack(fields))
  for i = 1, #fields do
    if not found[i] then error('MALFORMED lease') end
  end
  if left < 0 then error('MALFORMED lease without expiry') end
  to_term(found[2])
  found[6] = left
  return found
end
local function sync()
  local text = redis.call('GET', KEYS[3])
  if not text or text == FORGOTTEN then return nil end
  local read, ids = pcall(cjson.decode, text)
  if not read or string.sub(text, 1, 1) ~= '[' then error('MALFORMED in_sync') end
  for _, id in ipairs(ids) do
    if type(id) ~= 'string' then error('MALFORMED in_sync') end
  end
  return ids
end
local held, in_sync, term = holder(), sync(), redis.call('GET', KEYS[2])
local knows = held or in_sync or (term and redis.call('GET', KEYS[3]) ~= FORGOTTEN)
term = term and to_term(term) or 0
local function view()
  local info = redis.pcall('INFO', 'server')
  local server = type(info) == 'string' and {
    string.match(info, 'run_id:(%x+)') or false,
    tonumber(string.match(info, 'uptime_in_seconds:(%d+)') or 0)}
  return {holder() or false, redis.call('GET', KEYS[2]), redis.call('GET', KEYS[3]), server}
end
"""
)

_CLAIM: Final = """
local claimed = tonumber(ARGV[2])
local mine = held ~= nil
for i = 1, 4 do mine = mine and held[i] == ARGV[i] end
local function take()
  redis.call('DEL', KEYS[1])
  for i = 1, #fields do redis.call('HSET', KEYS[1], fields[i], ARGV[i]) end
  redis.call('PEXPIRE', KEYS[1], ARGV[6])
end
local function write(ids, revision)
  redis.call('SET', KEYS[2], ARGV[2])
  redis.call('SET', KEYS[3], ids)
  redis.call('SET', KEYS[4], revision)
end
local function stored_revision()
  local text = redis.call('GET', KEYS[4]) or '0'
  local revision = string.match(text, '^%d+$') and tonumber(text)
  if not revision or revision >= 2^53 then error('MALFORMED in_sync_revision') end
  return revision
end
"""

READ: Final = "return view()"
"""Returns four values, each of which may be nil.

They are the holder's fields with its milliseconds left, the term, the in-sync list, and the
server's id with its uptime in seconds. The last is nil if the user may not call ``INFO``.
"""

ACQUIRE: Final = """
local surveyed = tonumber(ARGV[8])
local may = surveyed == term
for _, id in ipairs(not surveyed and in_sync or {}) do may = may or id == ARGV[7] end
if mine and term <= claimed then
  take()
elseif not held and term < claimed and may then
  take()
  write(surveyed and cjson.encode({ARGV[7]}) or redis.call('GET', KEYS[3]), 0)
end
return view()
"""
"""ARGV: claim, standby id, optional surveyed term. Returns as ``READ``."""

RENEW: Final = """
local free = mine or not held or (ARGV[9] == 'depose' and to_term(held[2]) < claimed)
if free and term <= claimed then
  local is_old = term < claimed or not in_sync or stored_revision() < tonumber(ARGV[8])
  take()
  if is_old then write(ARGV[7], ARGV[8]) end
end
return view()
"""
"""ARGV: claim, in-sync set as JSON, revision, optional ``depose``. Returns as ``READ``.

``depose`` also takes the lease from a holder of a lower term.
"""

SET_IN_SYNC: Final = """
if held and not mine then return 0 end
if (knows and term ~= claimed) or term > claimed then return 0 end
if stored_revision() > tonumber(ARGV[8]) then return 0 end
write(ARGV[7], ARGV[8])
return 1
"""
"""ARGV: claim, in-sync set as JSON, revision. Returns 1 if the set was written."""

RELEASE: Final = "if mine then redis.call('DEL', KEYS[1]) end return 0"
"""ARGV: claim."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseView:
    """The lease store's state for one group of one run.

    Attributes:
        holder: claim of the current lease holder; None if the lease is free.
        address: the holder's address; empty without a holder.
        remaining_s: seconds until the lease expires, by the store's clock; 0 without a holder.
        term: highest term that the lease store knows; 0 for none.
        in_sync: IDs of the stores that can take over without losing a round. None if the lease
            store has no state for this run: the run is new, or the lease store was emptied.
        uptime_s: the least time for which the server that answered has been running, seconds.
    """

    holder: Claim | None
    address: str
    remaining_s: float
    term: int
    in_sync: frozenset[str] | None
    uptime_s: float = field(default=0.0, compare=False)


class RedisLease:
    """The leader lease, term and in-sync set of one run. Leases expire by Redis's clock.

    Every call is atomic and may raise ``DilocoError``: ``MEMBERSHIP_UNAVAILABLE`` if the lease
    store does not answer (the call may still have taken effect), or ``MALFORMED`` if it holds
    invalid data. The lease store does not verify signatures; its readers do.

    A lease store with replicas returns only state that a replica holds too, and is otherwise
    unavailable. This includes `read`, from which a candidate may learn of its own grant.
    """

    def __init__(self, client: RedisClient) -> None:
        self._client = client
        self._keys = [client.key(name) for name in ("lease", "term", "in_sync", "in_sync_revision")]
        self._server_id: object = None
        self._server_met_at = 0.0

    async def read(self) -> LeaseView:
        """Returns the current state."""
        return self._view(await self._client.run(_STATE + READ, self._keys, replicated=True))

    async def acquire(
        self, claim: Claim, *, address: str, timeout_s: float, standby_id: str,
        surveyed_term: int | None = None,
    ) -> LeaseView:  # fmt: skip
        """Acquires the lease if the candidate is eligible.

        The lease must be free and ``claim.term`` must exceed the stored term, which it replaces.
        Repeating the call with the claim that holds the lease renews it.

        Without ``surveyed_term``, ``standby_id`` must be in ``in_sync``. The set stays, as revision
        0 of the new term, so another listed store can lead if the new holder fails to begin. The
        holder may have rounds that the others lack, so it must call ``set_in_sync`` before it
        serves them.

        With ``surveyed_term``, the candidate has compared its store with every peer's instead. The
        stored term must still be that one (0 for none), and the set becomes ``standby_id`` alone.

        Returns:
            The state afterwards. The lease was acquired if ``holder == claim``.
        """
        surveyed = "" if surveyed_term is None else surveyed_term
        args = (address, _milliseconds(timeout_s), standby_id, surveyed)
        return self._view(await self._run(ACQUIRE, claim, *args))

    async def renew(
        self, claim: Claim, *, address: str, timeout_s: float, in_sync: Collection[str],
        revision: int, deposes: bool = False,
    ) -> LeaseView:  # fmt: skip
        """Extends the lease, or takes it again if it expired and is still free.

        If the lease store was emptied or rolled back to an earlier term or revision, the call also
        rewrites ``term`` and ``in_sync``. A renewed lease therefore proves that the set is current.
        It changes nothing if another claim holds the lease or the stored term is higher.

        Args:
            claim: the leader's claim.
            address: the leader's address.
            timeout_s: seconds from now until the lease expires.
            in_sync: the set to write if the state must be rewritten.
            revision: revision of the newest ``set_in_sync`` that was sent, so that a delayed
                earlier one cannot overwrite the rewritten set.
            deposes: also take the lease from a holder of a lower term, for a forced promotion.

        Returns:
            The state afterwards. The lease is held if ``holder == claim``.
        """
        assert 0 <= revision <= MAX_EXACT, f"revision {revision}"
        args = (_listed(in_sync), revision, "depose" if deposes else "")
        return self._view(await self._run(RENEW, claim, address, _milliseconds(timeout_s), *args))

    async def set_in_sync(
        self, claim: Claim, standby_ids: Collection[str], *, revision: int
    ) -> bool:
        """Writes the in-sync set, and the term too if the lease store was emptied.

        Returns False and changes nothing if ``claim.term`` is not the stored term, another claim
        holds the lease, or a higher ``revision`` was already written in this term. A delayed write
        therefore cannot undo a later one.
        """
        assert 1 <= revision <= MAX_EXACT, f"revision {revision}"
        return await self._run(SET_IN_SYNC, claim, "", 0, _listed(standby_ids), revision) == 1

    async def release(self, claim: Claim) -> None:
        """Releases the lease if this claim holds it. The term and the in-sync set remain."""
        await self._run(RELEASE, claim)

    async def _run(self, script: str, claim: Claim, *args: str | int) -> object:
        """Runs a script that acts for a claim, after the definitions that all of these share."""
        assert claim.run_id == self._client.run_id, "a lease serves one run"
        assert 1 <= claim.term <= MAX_EXACT, f"term {claim.term}"
        assert 0 < len(claim.leader_id) <= _MAX_TEXT, "a leader has an id"
        args = (claim.run_id, claim.term, claim.leader_id, claim.signature.hex(), *args)
        return await self._client.run(_STATE + _CLAIM + script, self._keys, *args, replicated=True)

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
        if value is None or (text := self._client.text("in_sync", value)) == FORGOTTEN:
            return None
        try:
            return msgspec.json.decode(text, type=frozenset[str])
        except msgspec.DecodeError:
            raise self._client.malformed("in_sync", text) from None


def _milliseconds(timeout_s: float) -> int:
    assert timeout_s > 0, f"a lease of {timeout_s} s"
    return max(1, round(timeout_s * 1e3))


def _listed(ids: Collection[str]) -> str:
    # Redis compares the ids as they come; no escapes, so that both sides read the same bytes
    return json.dumps(sorted(set(ids)), ensure_ascii=False)

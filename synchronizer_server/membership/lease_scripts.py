"""The Lua scripts of the leader lease. Redis runs each of them atomically.

KEYS[1] is an expiring hash with the holder's claim and address. KEYS[2] is the highest term.
KEYS[3] is the in-sync set as a JSON list. KEYS[4] is the revision of that set in this term. The
last three never expire. Redis has no state for the run if there is no term, list or holder, or if a
leader of release 0.8.0 replaced the list with ``forgotten``.

The first arguments are always a claim: ARGV[1] run id, ARGV[2] term, ARGV[3] leader id, ARGV[4]
signature (hex), ARGV[5] address, ARGV[6] lease duration in milliseconds. Invalid stored data stops
a script with ``MALFORMED`` before it writes anything.
"""

from __future__ import annotations

from typing import Final

from synchronizer_server.membership.scripts import TERM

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

_CLAIM: Final = (
    _STATE
    + """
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
)

READ: Final = _STATE + "return view()"
"""Returns four values, each of which may be nil.

They are the holder's fields with its milliseconds left, the term, the in-sync list, and the
server's id with its uptime in seconds. The last is nil if the user may not call ``INFO``.
"""

ACQUIRE: Final = (
    _CLAIM
    + """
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
)
"""ARGV: claim, standby id, optional surveyed term. Returns as ``READ``."""

RENEW: Final = (
    _CLAIM
    + """
local free = mine or not held or (ARGV[9] == 'depose' and to_term(held[2]) < claimed)
if free and term <= claimed then
  local is_old = term < claimed or not in_sync or stored_revision() < tonumber(ARGV[8])
  take()
  if is_old then write(ARGV[7], ARGV[8]) end
end
return view()
"""
)
"""ARGV: claim, in-sync set as JSON, revision, optional ``depose``. Returns as ``READ``.

``depose`` also takes the lease from a holder of a lower term.
"""

SET_IN_SYNC: Final = (
    _CLAIM
    + """
if held and not mine then return 0 end
if (knows and term ~= claimed) or term > claimed then return 0 end
if stored_revision() > tonumber(ARGV[8]) then return 0 end
write(ARGV[7], ARGV[8])
return 1
"""
)
"""ARGV: claim, in-sync set as JSON, revision. Returns 1 if the set was written."""

RELEASE: Final = _CLAIM + "if mine then redis.call('DEL', KEYS[1]) end return 0"
"""ARGV: claim."""

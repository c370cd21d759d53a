-- Deletes all keys of a service or capture table of which only old tombstones remain (core/registry/tombstones.py).
-- KEYS: see common.lua; KEYS[10] is the route policy, KEYS[11] the service's pauses, and the last its subscriptions.
-- ARGV: the lifetime of a tombstone in ms.
-- Returns: 1 if the name has no keys any more, else 0.
local latest_expired_ms = NOW - tonumber(ARGV[1])
if redis.call('EXISTS', LEASES, EVICTED) > 0 then
  return 0
end
local info = read_bounded_hash(SERVICE_INFO, MAX_ENTRIES)
for i = 1, #info, 2 do
  local is_major_version = tonumber(info[i])
  if is_major_version then
    return 0
  end
end
local removed_ms = tonumber(string.match(redis.call('GET', POLICY) or '0 ', '^(%d+) $'))
if not removed_ms or removed_ms > latest_expired_ms then
  return 0
end
local pauses = read_bounded_hash(SERVICE_PAUSES, MAX_ENTRIES)
for i = 2, #pauses, 2 do
  local pause = unpack_table(pauses[i])
  if pause.reason and is_pause_active(pause) or (tonumber(pause.updated) or 0) > latest_expired_ms then
    return 0
  end
end
redis.call('DEL', unpack(KEYS))
return 1

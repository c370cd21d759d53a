-- Evicts the given instances if their leases expired at least one TTL ago.
-- Does nothing during the guard period after a Redis restart.
-- KEYS: see common.lua.
-- ARGV: eviction guard period in ms, then instance IDs.
-- Returns: now.
local guard_ms = ARGV[1]
if NOW < get_guard_end(tonumber(guard_ms), true) then
  return NOW
end
for i = 2, #ARGV do
  local id = ARGV[i]
  local status = read_status(id)
  local deadline = tonumber(redis.call('ZSCORE', LEASES, id))
  if status and deadline and NOW >= deadline + status.ttl then
    status.expiry_marker = deadline
    write_status(id, status)
    update_ready_index(id, false)
    mark_unreported(id)
    redis.call('ZREM', LEASES, id)
    redis.call('ZADD', EVICTED, format_int(NOW), id)
    redis.call('HDEL', REPORTS, id)
  end
end
return NOW

-- Renews an instance's lease and stores its load.
-- If Redis has fewer writes than the owner expects, a failover lost some: the ownership 'unknown' then makes the owner
-- register again.
-- KEYS: see common.lua.
-- ARGV: instance ID, owner, load, expected write count, eviction guard period in ms, load report ('' for none).
-- Returns: see update_instance() in common.lua.
local id, owner, load, expected_writes, guard_ms, report = unpack(ARGV)
local GRACE_PERIOD_SPACING_FACTOR = 4 -- the minimum time between the starts of two grace periods, in guard periods

local function renew(_, status)
  local deadline = tonumber(redis.call('ZSCORE', LEASES, id) or 0)
  local was_expired = status.expiry_marker > 0 or deadline <= NOW
  redis.call('ZADD', LEASES, format_int(NOW + status.ttl), id)
  status.load = load
  status.expiry_marker = 0
  redis.call('ZREM', EVICTED, id)
  write_status(id, status)
  if report ~= '' then
    redis.call('HSET', REPORTS, id, format_int(NOW) .. ' ' .. report)
  end
  -- Called for its side effect: it records the server's run ID, by which a Redis restart is detected.
  get_guard_end(tonumber(guard_ms), false)
  -- Renewing an expired lease suspends evictions for one guard period. These periods are spaced out, so that a flapping
  -- instance cannot block all evictions.
  if was_expired then
    local last_returned_ms = tonumber(redis.call('HGET', SERVICE_INFO, 'returned')) or 0
    if NOW >= last_returned_ms + GRACE_PERIOD_SPACING_FACTOR * tonumber(guard_ms) then
      redis.call('HSET', SERVICE_INFO, 'returned', format_int(NOW))
    end
  end
  return was_expired, NOW + status.ttl -- no sweep is scheduled for a lease that had expired
end

local ownership, status = check_ownership(id, owner)
if status and ownership == 'ok' and status.writes < tonumber(expected_writes) then
  redis.call('HSET', INSTANCES, id .. ':lost', 1)
  return {'unknown', NOW, 0, 0, -1}
end
return update_instance(renew)

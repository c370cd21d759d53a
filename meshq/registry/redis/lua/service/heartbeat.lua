-- Renews an instance's lease and stores its load.
-- If Redis has fewer writes than the owner expects, a failover lost some: the ownership 'unknown' then makes the owner
-- register again.
-- KEYS: see common.lua.
-- ARGV: instance ID, owner, load, expected write count, eviction guard period in ms, load report ('' for none).
-- Returns: see update_instance() in common.lua.
local expected_writes = tonumber(ARGV[4])
local function renew(id, status)
  local deadline = tonumber(redis.call('ZSCORE', LEASES, id) or 0)
  local was_expired = status.expiry_marker > 0 or deadline <= NOW
  redis.call('ZADD', LEASES, format_int(NOW + status.ttl), id)
  status.load, status.expiry_marker = ARGV[3], 0
  redis.call('ZREM', EVICTED, id)
  write_status(id, status)
  if ARGV[6] ~= '' then
    redis.call('HSET', REPORTS, id, format_int(NOW) .. ' ' .. ARGV[6])
  end
  get_guard_end(tonumber(ARGV[5]), false)
  -- Renewing an expired lease suspends evictions for one guard period. This happens at most once in 4 periods
  -- (GRACE_SPACING_FACTOR in core/registry/instances.py), so that a flapping instance cannot block all evictions.
  if was_expired and NOW >= (tonumber(redis.call('HGET', SERVICE_INFO, 'returned')) or 0) + 4 * tonumber(ARGV[5]) then
    redis.call('HSET', SERVICE_INFO, 'returned', format_int(NOW))
  end
  return was_expired, NOW + status.ttl -- no sweep is scheduled for a lease that had expired
end

local ownership, status = check_ownership(ARGV[1], ARGV[2])
if status and ownership == 'ok' and status.writes < expected_writes then
  redis.call('HSET', INSTANCES, ARGV[1] .. ':lost', 1)
  return {'unknown', NOW, 0, 0, -1}
end
return update_instance(renew)

-- Withdraws one instance's report of a subscription.
-- KEYS: see common.lua; KEYS[11] is the sorted set `subscribers`.
-- ARGV: the instance's ID, the subscription's record key, and for how long the report of a live instance counts.
-- Returns: 1 if another instance may still have the subscription, else 0.
local record_key = ARGV[2]
local max_age_ms = tonumber(ARGV[3])
local SUBSCRIBERS = KEYS[11]
redis.call('ZREM', SUBSCRIBERS, ARGV[1] .. ' ' .. record_key)
for _, index in ipairs({LEASES, EVICTED}) do
  for _, id in ipairs(redis.call('ZRANGE', index, 0, MAX_ENTRIES - 1)) do
    local reported_at = tonumber(redis.call('ZSCORE', SUBSCRIBERS, id .. ' ' .. record_key))
    -- An instance whose lease has expired may merely be cut off from Redis, and so unable to repeat its report.
    local is_live = NOW < (tonumber(redis.call('ZSCORE', LEASES, id)) or 0)
    if reported_at and (not is_live or NOW - reported_at < max_age_ms) then
      return 1
    end
  end
end
return 0

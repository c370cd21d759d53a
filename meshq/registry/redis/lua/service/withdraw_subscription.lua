-- Withdraws one instance's report of a subscription.
-- KEYS: see common.lua; KEYS[11] is the sorted set `subscribers`.
-- ARGV: the instance's ID, and the subscription's record key.
-- Returns: 1 if another registered instance still reports the subscription, else 0.
local record_key = ARGV[2]
local SUBSCRIBERS = KEYS[11]
redis.call('ZREM', SUBSCRIBERS, ARGV[1] .. ' ' .. record_key)
for _, id in ipairs(redis.call('ZRANGE', LEASES, 0, MAX_ENTRIES - 1)) do
  local expires_at = tonumber(redis.call('ZSCORE', SUBSCRIBERS, id .. ' ' .. record_key))
  if expires_at and NOW < expires_at then
    return 1
  end
end
return 0

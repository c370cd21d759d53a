-- Reserves evictions under the mesh-wide rate limit.
-- The counter resets only after a full second without a reservation, so the limit holds for any one-second window,
-- regardless of the number of callers.
-- KEYS: see common.lua.
-- ARGV: number of evictions requested, maximum evictions per second.
-- Returns: the number of evictions granted.
local WINDOW_MS = 1000
local requested = tonumber(ARGV[1])
local max_per_second = tonumber(ARGV[2])
local last_reserved_ms = get_number('evictions:at') or 0
local is_in_window = last_reserved_ms <= NOW and NOW < last_reserved_ms + WINDOW_MS
local reserved = is_in_window and get_number('evictions') or 0
local allowed = math.max(0, math.min(requested, max_per_second - reserved))
if allowed > 0 then
  redis.call('HSET', STATE, 'evictions', format_int(reserved + allowed), 'evictions:at', format_int(NOW))
end
return allowed

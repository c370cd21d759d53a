-- Starts, replaces or ends the pause of a service, a major version or a release, or restores it after data loss.
-- A restored pause never overwrites a newer one.
-- KEYS: see common.lua; KEYS[11] is the service's pauses.
-- ARGV: the selector or 'all'; the pause as msgpack ('' to end it); its duration in ms ('' to use the pause's own
--   `until`); its timestamp ('' for now, the original time when restoring).
-- Returns: {now, whether the change must be logged, time at which the pause expires or -1}.
local scope, pause = ARGV[1], unpack_table(ARGV[2])
local stored_ms = tonumber(unpack_table(redis.call('HGET', KEYS[11], scope)).updated) or 0
pause.updated = tonumber(ARGV[4]) or math.max(NOW, stored_ms + 1)
if pause.updated <= stored_ms then
  return {NOW, is_unreported(''), -1}
end
if ARGV[3] ~= '' then
  pause['until'] = NOW + tonumber(ARGV[3])
end
redis.call('HSET', KEYS[11], scope, cmsgpack.pack(pause))
if pause['until'] then
  redis.call('ZADD', PAUSE_EXPIRIES, format_int(pause['until']), '/' .. scope)
else
  redis.call('ZREM', PAUSE_EXPIRIES, '/' .. scope)
end
mark_unreported('')
return {NOW, 1, pause['until'] or -1}

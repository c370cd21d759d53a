-- Records the result of a lease sweep and schedules the next one.
-- KEYS: see common.lua.
-- ARGV: candidate epoch, random suffix for the change ID, changed subjects, time of the next lease or pause expiry (-1
--   for none), self-preservation ('1' or '0'), then the services that have no data. These are removed from the list of
--   services; one that is registering concurrently is added again at its next heartbeat (read_changes.lua).
-- Returns: the latest change ID.
ensure_epoch(ARGV[1])
for i = 6, #ARGV do
  redis.call('SREM', SERVICES, ARGV[i])
end
local due_ms = tonumber(ARGV[4])
due_ms = due_ms < 0 and math.huge or math.max(due_ms, NOW + 1)
due_ms = math.min(due_ms, NOW + MAX_SWEEP_INTERVAL_MS, get_number('lowered') or math.huge)
redis.call('HSET', STATE, 'sweep', format_int(due_ms))
local has_mode_changed
if ARGV[5] == '1' then
  has_mode_changed = redis.call('HSETNX', STATE, 'preserving', 1) == 1
else
  has_mode_changed = redis.call('HDEL', STATE, 'preserving') == 1
end
if has_mode_changed or ARGV[3] ~= '' then
  return append_change('sweep', ARGV[3], ARGV[2])
end
return get_last_change_id()

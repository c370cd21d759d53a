-- Records the result of a lease sweep and schedules the next one.
-- KEYS: see common.lua.
-- ARGV: candidate epoch, random suffix for the change ID, changed subjects, time of the next lease or pause expiry (-1
--   for none), self-preservation ('1' or '0'), then the services that have no data. These are removed from the list of
--   services; one that is registering concurrently is added again at its next heartbeat (read_changes.lua).
-- Returns: the latest change ID.
local candidate_epoch, suffix, subjects, next_expiry_ms, self_preservation = unpack(ARGV, 1, 5)
ensure_epoch(candidate_epoch)
for i = 6, #ARGV do
  redis.call('SREM', SERVICES, ARGV[i])
end
local due_ms = tonumber(next_expiry_ms)
due_ms = due_ms < 0 and math.huge or math.max(due_ms, NOW + 1)
due_ms = math.min(due_ms, NOW + MAX_SWEEP_INTERVAL_MS, get_number('lowered') or math.huge)
redis.call('HSET', STATE, 'sweep', format_int(due_ms))
local has_mode_changed
if self_preservation == '1' then
  has_mode_changed = redis.call('HSETNX', STATE, 'preserving', 1) == 1
else
  has_mode_changed = redis.call('HDEL', STATE, 'preserving') == 1
end
if has_mode_changed or subjects ~= '' then
  return append_change('sweep', subjects, suffix)
end
return get_last_change_id()

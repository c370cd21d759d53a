-- Appends a change to the change log.
-- KEYS: see common.lua.
-- ARGV: candidate epoch, random suffix for the change ID, operation name, changed subjects, time of their next lease or
--   pause expiry (-1 for none), service to remove from the list of services ('' for none).
-- Returns: the ID of the change.
ensure_epoch(ARGV[1])
local id = append_change(ARGV[3], ARGV[4], ARGV[2])
if tonumber(ARGV[5]) >= 0 then
  schedule_sweep(tonumber(ARGV[5]))
end
if ARGV[6] ~= '' then
  redis.call('SREM', SERVICES, ARGV[6])
end
return id

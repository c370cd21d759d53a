-- Appends a change to the change log.
-- KEYS: see common.lua.
-- ARGV: candidate epoch, random suffix for the change ID, operation name, changed subjects, time of their next lease or
--   pause expiry (-1 for none), service to remove from the list of services ('' for none).
-- Returns: the ID of the change.
local candidate_epoch, suffix, op, subjects, due_ms, removed_service = unpack(ARGV)
ensure_epoch(candidate_epoch)
local id = append_change(op, subjects, suffix)
if tonumber(due_ms) >= 0 then
  schedule_sweep(tonumber(due_ms))
end
if removed_service ~= '' then
  redis.call('SREM', SERVICES, removed_service)
end
return id

-- Starts a new epoch after a reader has detected that a service's data was lost.
-- KEYS: see common.lua.
-- ARGV: candidate epoch, random suffix for the change ID, epoch of the reader's snapshot.
-- Returns: the latest change ID.
ensure_epoch(ARGV[1])
if redis.call('HGET', STATE, 'epoch') == ARGV[3] then -- otherwise another reader has already reported the loss
  start_new_epoch(ARGV[1], ARGV[2])
end
return get_last_change_id()

-- Starts a new epoch after a reader has detected that a service's data was lost.
-- KEYS: see common.lua.
-- ARGV: candidate epoch, random suffix for the change ID, epoch of the reader's snapshot.
-- Returns: the latest change ID.
local candidate_epoch, suffix, reader_epoch = unpack(ARGV)
ensure_epoch(candidate_epoch)
if redis.call('HGET', STATE, 'epoch') == reader_epoch then -- otherwise another reader has already reported the loss
  start_new_epoch(candidate_epoch, suffix)
end
return get_last_change_id()

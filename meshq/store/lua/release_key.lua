-- Releases the lease on an idempotency key without storing a response.
-- KEYS: as for acquire_key.lua.
-- ARGS: those of find_entry(), then the retry state for the next attempt ('' for none), its TTL, and the expiry
--   that the lease must still have (0 for any).
-- Returns: whether this owner held the lease.
return for_each_item(3, 6, function(key_offset, arg_offset)
  local retry_state_key = KEYS[key_offset + 3]
  local digest, _, owner, retry_state, ttl_ms, expires_ms = unpack(ARGS, arg_offset + 1, arg_offset + 6)
  local key, entry = find_entry(key_offset, arg_offset)
  if not entry or entry.digest ~= digest or entry.owner ~= owner or (expires_ms > 0 and entry.expires_ms ~= expires_ms) then
    return false
  end
  redis.call('DEL', key)
  if retry_state ~= '' then
    redis.call('SET', retry_state_key, retry_state, 'PX', ttl_ms)
  end
  return true
end)

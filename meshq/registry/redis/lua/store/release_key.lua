-- Releases the lease on an idempotency key without storing a response.
-- KEYS: as for acquire_key.lua.
-- ARGS: those of find_entry(), then the retry state for the next attempt ('' for none) and its TTL.
-- Returns: whether this owner held the lease.
return for_each_item(3, 5, function(key_offset, arg_offset)
  local retry_state_key = KEYS[key_offset + 3]
  local digest, _, owner, retry_state, ttl_ms = unpack(ARGS, arg_offset + 1, arg_offset + 5)
  local key, entry = find_entry(key_offset, arg_offset)
  if not entry or entry.digest ~= digest or entry.owner ~= owner then
    return false
  end
  redis.call('DEL', key)
  if retry_state ~= '' then
    redis.call('SET', retry_state_key, retry_state, 'PX', ttl_ms)
  end
  return true
end)

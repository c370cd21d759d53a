-- Marks an idempotency key as handled.
-- KEYS: as for acquire_key.lua.
-- ARGS: those of find_entry(), then status, response ID ('' for none), TTL.
-- Returns: true if stored, false if another request holds the key or it is already completed.
return for_each_item(3, 6, function(key_offset, arg_offset)
  local digest, _, owner, status, response_id, ttl_ms = unpack(ARGS, arg_offset + 1, arg_offset + 6)
  local key, entry = find_entry(key_offset, arg_offset)
  if entry and (entry.digest ~= digest or entry.owner ~= owner) then
    return false
  end
  local value = digest .. '=' .. status .. ':' .. response_id
  redis.call('SET', key, value, 'PX', ttl_ms)
  return true
end)

-- Stores a value: a stream offset, a schedule's cursor or a retry record.
-- KEYS: the key.
-- ARGS: value, TTL (0 for no expiry).
-- Returns: whether the value was stored. A full Redis takes no new value with a TTL, because messages create those.
return for_each_item(1, 2, function(key_offset, arg_offset)
  local key = KEYS[key_offset + 1]
  local value, ttl_ms = unpack(ARGS, arg_offset + 1, arg_offset + 2)
  if ttl_ms > 0 then
    if get_memory().fill > KEYS_FILL and redis.call('EXISTS', key) == 0 then
      return false
    end
    redis.call('SET', key, value, 'PX', ttl_ms)
  else
    redis.call('SET', key, value)
  end
  return true
end)

-- Stores a value: a stream offset or a large response.
-- KEYS: the key.
-- ARGS: value, TTL (0 for no expiry).
-- Returns: whether the value was stored. A full Redis takes no new value with a TTL, because messages create those.
return for_each_item(1, 2, function(key_offset, arg_offset)
  if ARGS[arg_offset + 2] > 0 then
    if get_memory().fill > KEYS_FILL and redis.call('EXISTS', KEYS[key_offset + 1]) == 0 then
      return false
    end
    redis.call('SET', KEYS[key_offset + 1], ARGS[arg_offset + 1], 'PX', ARGS[arg_offset + 2])
  else
    redis.call('SET', KEYS[key_offset + 1], ARGS[arg_offset + 1])
  end
  return true
end)

-- Stores a value: a stream offset or a large response.
-- KEYS: the key.
-- ARGS: value, TTL (0 for no expiry).
-- Returns: true.
return for_each_item(1, 2, function(key_offset, arg_offset)
  if ARGS[arg_offset + 2] > 0 then
    redis.call('SET', KEYS[key_offset + 1], ARGS[arg_offset + 1], 'PX', ARGS[arg_offset + 2])
  else
    redis.call('SET', KEYS[key_offset + 1], ARGS[arg_offset + 1])
  end
  return true
end)

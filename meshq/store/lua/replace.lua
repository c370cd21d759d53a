-- Replaces a value stored by put.lua, if it still has the expected content. Empty content stands for no value.
-- KEYS: the key.
-- ARGS: expected content, new content, TTL.
-- Returns: whether the value was replaced.
return for_each_item(1, 3, function(key_offset, arg_offset)
  local key = KEYS[key_offset + 1]
  local expected, value, ttl_ms = unpack(ARGS, arg_offset + 1, arg_offset + 3)
  if (read_value(key) or '') ~= expected then
    return false
  end
  if value == '' then
    redis.call('DEL', key)
  else
    redis.call('SET', key, value, 'PX', ttl_ms)
  end
  return true
end)

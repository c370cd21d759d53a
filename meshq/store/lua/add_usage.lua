-- Adds usage to a leaky bucket that drains by 1 ms per ms.
-- KEYS: the bucket, stored as the time at which it will be empty.
-- ARGS: usage to add, in ms.
-- Returns: the bucket's new level, in ms.
return for_each_item(1, 1, function(key_offset, arg_offset)
  local key = KEYS[key_offset + 1]
  local usage_ms = ARGS[arg_offset + 1]
  local time = now_ms()
  local empty_at_ms = math.max(time, tonumber(redis.call('GET', key) or 0)) + usage_ms
  local ttl_ms = format_int(math.max(1, math.ceil(empty_at_ms - time)))
  redis.call('SET', key, string.format('%.3f', empty_at_ms), 'PX', ttl_ms)
  return empty_at_ms - time
end)

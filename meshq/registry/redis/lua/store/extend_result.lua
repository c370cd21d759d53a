-- Keeps an unexpired result for at least the given time from now.
-- KEYS: as for put_result.lua.
-- ARGS: TTL of the result.
-- Returns: whether the result's lifetime was extended.
local now = now_ms()
return for_each_item(2, 1, function(key_offset, arg_offset)
  local record_key, result_key = unpack(KEYS, key_offset + 1, key_offset + 2)
  local ttl_ms = ARGS[arg_offset + 1]
  local status, until_ms = unpack(redis.call('HMGET', record_key, 'status', 'until'))
  if not status or tonumber(until_ms) <= now or tonumber(until_ms) >= now + ttl_ms then
    return false
  end
  redis.call('HSET', record_key, 'until', format_int(now + ttl_ms))
  redis.call('PEXPIRE', record_key, ttl_ms, 'GT')
  redis.call('PEXPIRE', result_key, ttl_ms)
  return true
end)

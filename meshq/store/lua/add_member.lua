-- Adds a member to a set whose members expire, or extends its lifetime.
-- KEYS: a sorted set, scored by expiry time.
-- ARGS: the member, its TTL.
-- Returns: 1.
local now = now_ms()
return for_each_item(1, 2, function(key_offset, arg_offset)
  local key = KEYS[key_offset + 1]
  local member, ttl_ms = unpack(ARGS, arg_offset + 1, arg_offset + 2)
  for _, expired in ipairs(redis.call('ZRANGEBYSCORE', key, '-inf', format_int(now))) do
    redis.call('ZREM', key, expired)
  end
  redis.call('ZADD', key, 'GT', format_int(now + ttl_ms), member)
  local last_expiry_ms = redis.call('ZRANGE', key, -1, -1, 'WITHSCORES')[2]
  redis.call('PEXPIRE', key, format_int(last_expiry_ms - now))
  return 1
end)

-- Stores a job's checkpoint, and evicts the service's least recently saved ones beyond the maximum number. Those belong to
-- dead letters and waiting jobs, which would otherwise fill Redis for days.
-- KEYS: the key, the service's index of checkpoint keys by the time of their last save.
-- ARGS: value, TTL, the maximum number at the default maxmemory.
-- Returns: whether it was stored. Checkpoints must not keep jobs from starting, because a job's end frees its checkpoint.
local MAX_EVICTIONS = 10 -- per save, so that a lower limit takes effect

return for_each_item(2, 3, function(key_offset, arg_offset)
  local key, index = unpack(KEYS, key_offset + 1, key_offset + 2)
  local value, ttl_ms, max_count = unpack(ARGS, arg_offset + 1, arg_offset + 3)
  if get_memory().fill > CHECKPOINTS_FILL then
    return false
  end
  redis.call('SET', key, value, 'PX', ttl_ms)
  redis.call('ZADD', index, format_int(now_ms()), key)
  redis.call('PEXPIRE', index, ttl_ms)
  local excess = redis.call('ZCARD', index) - math.ceil(max_count * get_memory().scale)
  if excess > 0 then
    local oldest = redis.call('ZRANGE', index, 0, math.min(excess, MAX_EVICTIONS) - 1)
    redis.call('DEL', unpack(oldest))
    redis.call('ZREM', index, unpack(oldest))
  end
  return true
end)

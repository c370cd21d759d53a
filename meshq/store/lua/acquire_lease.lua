-- Acquires or renews a named lease, for leader election.
-- KEYS: the lease.
-- ARGS: owner, TTL.
-- Returns: whether this owner now holds the lease.
return for_each_item(1, 2, function(key_offset, arg_offset)
  local key = KEYS[key_offset + 1]
  local owner, ttl_ms = unpack(ARGS, arg_offset + 1, arg_offset + 2)
  local holder = redis.call('GET', key)
  if holder and holder ~= owner then
    return false
  end
  redis.call('SET', key, owner, 'PX', ttl_ms)
  return true
end)

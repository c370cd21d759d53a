-- Acquires or renews a named lease, for leader election.
-- KEYS: the lease.
-- ARGS: owner, TTL.
-- Returns: whether this owner now holds the lease.
return for_each_item(1, 2, function(key_offset, arg_offset)
  local holder = redis.call('GET', KEYS[key_offset + 1])
  if holder and holder ~= ARGS[arg_offset + 1] then
    return false
  end
  redis.call('SET', KEYS[key_offset + 1], ARGS[arg_offset + 1], 'PX', ARGS[arg_offset + 2])
  return true
end)

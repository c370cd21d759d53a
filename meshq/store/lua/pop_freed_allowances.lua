-- Returns and forgets the names of the allowances that use_allowances.lua has reported as freed.
-- KEYS: the sorted set of those names.

return for_each_item(1, 0, function(key_offset)
  local names = redis.call('ZRANGE', KEYS[key_offset + 1], 0, -1)
  redis.call('DEL', KEYS[key_offset + 1])
  return names
end)

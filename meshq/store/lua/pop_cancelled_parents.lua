-- Removes notifications that add_cancelled_parent.lua has stored.
-- KEYS: the service's set of cancelled parents.
-- ARGS: the maximum number to remove.
-- Returns: the removed members.
return for_each_item(1, 1, function(key_offset, arg_offset)
  return redis.call('SPOP', KEYS[key_offset + 1], ARGS[arg_offset + 1])
end)

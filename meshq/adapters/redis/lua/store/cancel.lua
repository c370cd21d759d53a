-- Cancels a durable call unless it has started.
-- KEYS: the call's start marker (see mark_started.lua).
-- ARGS: TTL of the marker.
-- Returns: true if the call is cancelled, false if it has already started.
return for_each_item(1, 1, function(key_offset, arg_offset)
  return redis.call('SET', KEYS[key_offset + 1], 'c', 'NX', 'GET', 'PX', ARGS[arg_offset + 1]) ~= 's'
end)

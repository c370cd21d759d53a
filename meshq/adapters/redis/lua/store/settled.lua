-- Cleans up after a durable call has its result: deletes the last failed attempt and shortens the start marker's TTL.
-- KEYS: the start marker (see mark_started.lua), the last failed attempt.
-- ARGS: maximum remaining TTL of the marker.
-- Returns: whether the TTL was shortened.
return for_each_item(2, 1, function(key_offset, arg_offset)
  redis.call('DEL', KEYS[key_offset + 2])
  return redis.call('GET', KEYS[key_offset + 1]) == 's'
    and redis.call('PEXPIRE', KEYS[key_offset + 1], ARGS[arg_offset + 1], 'LT') == 1
end)

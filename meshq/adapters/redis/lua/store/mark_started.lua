-- Marks a durable call as started unless it was cancelled.
-- KEYS: the call's start marker: 's' if the call has started, 'c' if it was cancelled first.
-- ARGS: TTL of the marker.
-- Returns: whether the call can start.
return for_each_item(1, 1, function(key_offset, arg_offset)
  local marker = redis.call('SET', KEYS[key_offset + 1], 's', 'NX', 'GET', 'PX', ARGS[arg_offset + 1])
  if marker == 's' then
    redis.call('PEXPIRE', KEYS[key_offset + 1], ARGS[arg_offset + 1])
  end
  return marker ~= 'c'
end)

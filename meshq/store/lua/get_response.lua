-- Reads a response that put_response.lua has stored, unless it is large.
-- KEYS: the response.
-- ARGS: size limit.
-- Returns: the response; true if it exceeds the limit; false if it was evicted or never stored.
return for_each_item(1, 1, function(key_offset, arg_offset)
  local max_bytes = ARGS[arg_offset + 1]
  local response = redis.call('GETRANGE', KEYS[key_offset + 1], 0, max_bytes) -- the end is inclusive
  if response == '' then
    return false
  end
  return #response > max_bytes or response
end)

-- Reads the state and result of a durable call.
-- KEYS: as for put_result.lua.
-- ARGS: size limit for the result in bytes (0 for none).
-- Returns: false if the call is unknown; true if the result exceeds the limit; otherwise {callee, status or false,
--   whether the result has expired, result or false}.
return for_each_item(2, 1, function(key_offset, arg_offset)
  local record = redis.call('HMGET', KEYS[key_offset + 1], 'called', 'status', 'until')
  if not record[1] then
    return false
  end
  if not record[2] then
    return {record[1], false, false, false}
  end
  local is_expired = now_ms() >= tonumber(record[3])
  local result, limit = not is_expired and redis.call('GET', KEYS[key_offset + 2]), ARGS[arg_offset + 1]
  if result and limit > 0 and #result > limit then
    return true
  end
  return {record[1], tonumber(record[2]), is_expired, result}
end)

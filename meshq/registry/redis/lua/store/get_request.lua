-- Reads the state and result of a job.
-- KEYS: as for put_result.lua.
-- ARGS: size limit for the result in bytes (0 for none).
-- Returns: false if the call is unknown; true if the result exceeds the limit; otherwise {callee, status or false,
--   whether the result has expired, result or false}.
return for_each_item(2, 1, function(key_offset, arg_offset)
  local record_key, result_key = unpack(KEYS, key_offset + 1, key_offset + 2)
  local limit = ARGS[arg_offset + 1]
  local callee, status, until_ms = unpack(redis.call('HMGET', record_key, 'called', 'status', 'until'))
  if not callee then
    return false
  end
  if not status then
    return {callee, false, false, false}
  end
  local is_expired = now_ms() >= tonumber(until_ms)
  local result = not is_expired and redis.call('GET', result_key)
  if result and limit > 0 and #result > limit then
    return true
  end
  return {callee, tonumber(status), is_expired, result}
end)

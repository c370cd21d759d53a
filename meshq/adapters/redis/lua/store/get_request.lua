-- What is known of a durable call. KEYS as in put_result.lua. ARGS: the size limit for the result in bytes (0: none).
-- Replies false for an unknown call, true if the result exceeds the limit, or else {called, status or false, whether the time of
-- its result is over, the result or false}.
return each(2, 1, function(k, a)
  local known = redis.call('HMGET', KEYS[k + 1], 'called', 'status', 'until')
  if not known[1] then
    return false
  end
  if not known[2] then
    return {known[1], false, false, false}
  end
  local over = now() >= tonumber(known[3])
  local result, limit = not over and redis.call('GET', KEYS[k + 2]), ARGS[a + 1]
  if result and limit > 0 and #result > limit then
    return true
  end
  return {known[1], tonumber(known[2]), over, result}
end)

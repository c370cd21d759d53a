-- Stores the result of a durable call.
-- The first successful result is final. A later result replaces a failure, because a failed call can be replayed.
-- KEYS: the call's record (see record_accepted.lua), its result.
-- ARGS: callee, status, result ('' to store only the status), TTL of the result, TTL of the record,
--   whether the call succeeded (1 or 0).
-- Returns: whether the result was stored.
return for_each_item(2, 6, function(key_offset, arg_offset)
  local key, result_ttl_ms = KEYS[key_offset + 1], ARGS[arg_offset + 4]
  local succeeded = redis.call('HGET', key, 'succeeded')
  if succeeded == '1' then
    return false
  end
  local expires_ms = format_int(now_ms() + result_ttl_ms)
  redis.call('HSET', key, 'called', ARGS[arg_offset + 1], 'status', ARGS[arg_offset + 2], 'until', expires_ms,
    'succeeded', ARGS[arg_offset + 6])
  redis.call('PEXPIRE', key, ARGS[arg_offset + 5])
  if ARGS[arg_offset + 3] ~= '' then
    redis.call('SET', KEYS[key_offset + 2], ARGS[arg_offset + 3], 'PX', result_ttl_ms)
  elseif succeeded then -- an earlier failure
    redis.call('DEL', KEYS[key_offset + 2])
  end
  return true
end)

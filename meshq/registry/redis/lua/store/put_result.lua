-- Stores the result of a durable call.
-- The first successful result is final. A later result replaces a failure, because a failed call can be replayed.
-- KEYS: the call's record (see record_accepted.lua), its result.
-- ARGS: callee, status, result ('' to store only the status), TTL of the result, TTL of the record,
--   whether the call succeeded (1 or 0).
-- Returns: {'stored', 'duplicate' or 'full'; the remaining TTL of the waiting call's record that it replaced, or 0}.
local SMALL_RESULT_BYTES = 512
local now = now_ms()
return for_each_item(2, 6, function(key_offset, arg_offset)
  remove_tombstone(KEYS[key_offset + 1])
  local key, result_ttl_ms = KEYS[key_offset + 1], ARGS[arg_offset + 4]
  local succeeded, until_ms = unpack(redis.call('HMGET', key, 'succeeded', 'until'))
  if succeeded == '1' then
    return {'duplicate', 0}
  end
  -- A small result frees memory even in a full Redis, because it shortens the TTL of its call's record.
  local size = #ARGS[arg_offset + 3]
  if not (until_ms and 0 < size and size <= SMALL_RESULT_BYTES) and get_memory().fill > RESULTS_FILL then
    return {'full', 0}
  end
  local expires_ms = format_int(now + result_ttl_ms)
  redis.call('HSET', key, 'called', ARGS[arg_offset + 1], 'status', ARGS[arg_offset + 2], 'until', expires_ms,
    'succeeded', ARGS[arg_offset + 6])
  redis.call('PEXPIRE', key, ARGS[arg_offset + 5])
  if ARGS[arg_offset + 3] ~= '' then
    redis.call('SET', KEYS[key_offset + 2], ARGS[arg_offset + 3], 'PX', result_ttl_ms)
  elseif succeeded then -- an earlier failure
    redis.call('DEL', KEYS[key_offset + 2])
  end
  return {'stored', until_ms and not succeeded and until_ms - now or 0}
end)

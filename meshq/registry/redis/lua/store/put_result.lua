-- Stores the result of a job.
-- The first successful result is final. A later result replaces a failure, because a failed call can be replayed.
-- KEYS: the call's record (see record_accepted.lua), its result.
-- ARGS: callee, status, result ('' to store only the status), TTL of the result, TTL of the record,
--   whether the call succeeded (1 or 0), whether Redis is full (ALIASES in scripts.py).
-- Returns: {'stored', 'duplicate' or 'full'; the remaining TTL of the waiting call's record that it replaced, or 0}.
local SMALL_RESULT_BYTES = 512
local now = now_ms()
return for_each_item(2, 7, function(key_offset, arg_offset)
  local key, result_key = unpack(KEYS, key_offset + 1, key_offset + 2)
  local callee, status, result, result_ttl_ms, record_ttl_ms, is_success = unpack(ARGS, arg_offset + 1, arg_offset + 6)
  local is_full = ARGS[arg_offset + 7]
  remove_tombstone(key)
  local succeeded, until_ms = unpack(redis.call('HMGET', key, 'succeeded', 'until'))
  if succeeded == '1' then
    return {'duplicate', 0}
  end
  -- A small result frees memory even in a full Redis, because it shortens the TTL of its call's record.
  local frees_memory = until_ms and 0 < #result and #result <= SMALL_RESULT_BYTES
  if not frees_memory and (is_full or get_memory().fill > RESULTS_FILL) then
    return {'full', 0}
  end
  local expires_ms = format_int(now + result_ttl_ms)
  redis.call('HSET', key, 'called', callee, 'status', status, 'until', expires_ms, 'succeeded', is_success)
  redis.call('PEXPIRE', key, record_ttl_ms)
  if result ~= '' then
    redis.call('SET', result_key, result, 'PX', result_ttl_ms)
  elseif succeeded then -- an earlier failure
    redis.call('DEL', result_key)
  end
  local was_waiting = until_ms and not succeeded
  return {'stored', was_waiting and until_ms - now or 0}
end)

-- Records that a durable call was accepted.
-- KEYS: the call's record, a hash with the fields `called` (the callee) and `until` (when it expires). put_result.lua
--   adds `status`, and sets `until` to when the result expires.
-- ARGS: callee, TTL of the record.
-- Returns: whether the record is new.
if get_memory().fill > RECORDS_FILL then
  error('OOM no space for job records', 0)
end
local now = now_ms()
return for_each_item(1, 2, function(key_offset, arg_offset)
  remove_tombstone(KEYS[key_offset + 1])
  local is_new = redis.call('HSETNX', KEYS[key_offset + 1], 'called', ARGS[arg_offset + 1]) == 1
  if is_new then -- otherwise the result arrived first
    redis.call('HSET', KEYS[key_offset + 1], 'until', format_int(now + ARGS[arg_offset + 2]))
    redis.call('PEXPIRE', KEYS[key_offset + 1], ARGS[arg_offset + 2])
  end
  return is_new
end)

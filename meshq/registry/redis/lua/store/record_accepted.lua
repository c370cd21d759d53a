-- Records that a job was accepted.
-- KEYS: the call's record, a hash with the fields `called` (the callee) and `until` (when it expires). put_result.lua
--   adds `status`, and sets `until` to when the result expires.
-- ARGS: callee, TTL of the record.
-- Returns: whether the record is new.
if get_memory().fill > RECORDS_FILL then
  error('OOM no space for job records', 0)
end
local now = now_ms()
return for_each_item(1, 2, function(key_offset, arg_offset)
  local key = KEYS[key_offset + 1]
  local callee, ttl_ms = unpack(ARGS, arg_offset + 1, arg_offset + 2)
  remove_tombstone(key)
  local is_new = redis.call('HSETNX', key, 'called', callee) == 1
  if is_new then -- otherwise the result arrived first
    redis.call('HSET', key, 'until', format_int(now + ttl_ms))
    redis.call('PEXPIRE', key, ttl_ms)
  end
  return is_new
end)

-- Keeps the jobs of one history that wait for room for their results in the order of their creation. A sender that reads
-- and frees its results in that order would otherwise wait for a job whose room later ones have taken.
-- KEYS: the line (each job's cursor, which starts with its creation time), and the same cursors by the time at which their places expire.
-- ARGS: the job's cursor, the TTL of its place (0 to leave the line), the maximum length of the line.
-- Returns: {the number of jobs ahead, the length of the line}. A job beyond the maximum length gets no place.
local MAX_EXPIRED = 100 -- per item

local now = now_ms()

local function remove(line, expiries, cursors)
  if #cursors > 0 then
    call_shared('ZREM', line, unpack(cursors))
    call_shared('ZREM', expiries, unpack(cursors))
  end
end

return for_each_item(2, 3, function(key_offset, arg_offset)
  local line, expiries = unpack(KEYS, key_offset + 1, key_offset + 2)
  local cursor, ttl_ms, max_length = unpack(ARGS, arg_offset + 1, arg_offset + 3)
  if ttl_ms == 0 then
    remove(line, expiries, {cursor})
    return {0, 0}
  end
  remove(line, expiries, call_shared('ZRANGEBYSCORE', expiries, '-inf', format_int(now), 'LIMIT', 0, MAX_EXPIRED))
  call_shared('ZADD', line, 0, cursor)
  call_shared('ZADD', expiries, format_int(now + ttl_ms), cursor)
  local ahead_count = redis.call('ZLEXCOUNT', line, '-', '(' .. cursor)
  remove(line, expiries, redis.call('ZRANGE', line, max_length, max_length))
  redis.call('PEXPIRE', line, format_int(ttl_ms))
  redis.call('PEXPIRE', expiries, format_int(ttl_ms))
  return {ahead_count, redis.call('ZCARD', line)}
end)

-- Records the size of one job history, and removes the entries of the histories that have expired.
-- KEYS: the mesh-wide hash that maps `<service>/<caller>` to `<number of finished jobs> <expiry time>`.
-- ARGS: the history's name, its number of finished jobs, its TTL.
-- Returns: the number of finished jobs in all other histories, divided by the scale that job/history.lua applies to its
--   limit.
local MAX_HISTORIES = 50000 -- far more pairs of services than one Redis can serve
local MAX_JOBS = 10^6 -- five times `RetentionLimits.max_finished_jobs`
return for_each_item(1, 3, function(key_offset, arg_offset)
  local key = KEYS[key_offset + 1]
  local now = now_ms()
  local name, size, ttl_ms = unpack(ARGS, arg_offset + 1, arg_offset + 3)
  local fields = read_shared_hash(key, MAX_HISTORIES)
  local other_jobs = 0
  for i = 1, #fields, 2 do
    local count, expires_ms = fields[i + 1]:match('^(%d+) (%d+)$')
    if not count or tonumber(count) > MAX_JOBS or tonumber(expires_ms) < now then
      redis.call('HDEL', key, fields[i])
    elseif fields[i] ~= name then
      other_jobs = other_jobs + count
    end
  end
  redis.call('HSET', key, name, format_int(size) .. ' ' .. format_int(now + ttl_ms))
  redis.call('PEXPIRE', key, ttl_ms)
  return math.ceil(other_jobs / math.min(1, get_memory().scale))
end)

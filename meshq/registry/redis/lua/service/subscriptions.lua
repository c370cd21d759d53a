-- Records, removes and lists the subscriptions of a service.
-- KEYS: see common.lua; KEYS[10] is the hash `subscriptions`, and KEYS[11] the sorted set `subscribers`.
-- ARGV: the field of a record to remove, or ''; the ID of the reporting instance, or ''; how long its report is kept;
--   then the field and JSON of each subscription that it has now.
-- Returns: {now, whether the record was removed, all fields and values of the hash, whether the change must be logged}.
local removed_field = ARGV[1]
local id = ARGV[2]
local report_ttl_ms = tonumber(ARGV[3])
local SUBSCRIPTIONS = KEYS[10]
local SUBSCRIBERS = KEYS[11]
local removed = 0
if removed_field ~= '' then
  removed = redis.call('HDEL', SUBSCRIPTIONS, removed_field)
  if redis.call('HDEL', SERVICE_INFO, 'on ' .. removed_field) == 1 then
    mark_unlogged('')
  end
end
for i = 4, #ARGV, 2 do
  redis.call('HSET', SUBSCRIPTIONS, ARGV[i], format_int(NOW) .. ' ' .. ARGV[i + 1])
  if redis.call('HSETNX', SERVICE_INFO, 'on ' .. ARGV[i], '') == 1 then
    mark_unlogged('')
  end
  if id ~= '' then
    redis.call('ZADD', SUBSCRIBERS, format_int(NOW), id .. ' ' .. ARGV[i])
  end
end
if id ~= '' then
  local cutoff = format_int(NOW - report_ttl_ms)
  for _, member in ipairs(redis.call('ZRANGEBYSCORE', SUBSCRIBERS, '-inf', cutoff, 'LIMIT', 0, MAX_ENTRIES)) do
    redis.call('ZREM', SUBSCRIBERS, member)
  end
  redis.call('PEXPIRE', SUBSCRIBERS, report_ttl_ms)
end
return {NOW, removed, read_bounded_hash(SUBSCRIPTIONS, MAX_ENTRIES), is_unlogged('')}

-- Records, removes and lists the subscriptions of a service.
-- KEYS: see common.lua; KEYS[10] is the hash `subscriptions`.
-- ARGV: the field of a record to remove, or ''; then the field and JSON of each subscription that an instance has now.
-- Returns: {now, whether the record was removed, all fields and values of the hash, whether the change must be logged}.
local SUBSCRIPTIONS = KEYS[10]
local removed = 0
if ARGV[1] ~= '' then
  removed = redis.call('HDEL', SUBSCRIPTIONS, ARGV[1])
  if redis.call('HDEL', SERVICE_INFO, 'on ' .. ARGV[1]) == 1 then
    mark_unreported('')
  end
end
for i = 2, #ARGV, 2 do
  redis.call('HSET', SUBSCRIPTIONS, ARGV[i], format_int(NOW) .. ' ' .. ARGV[i + 1])
  if redis.call('HSETNX', SERVICE_INFO, 'on ' .. ARGV[i], '') == 1 then
    mark_unreported('')
  end
end
return {NOW, removed, read_bounded_hash(SUBSCRIPTIONS, MAX_ENTRIES), is_unreported('')}

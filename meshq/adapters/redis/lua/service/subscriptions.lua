-- Records, removes and lists the subscriptions of a service. KEYS[10] is the hash `subscriptions`.
-- ARGV: the field of a record to remove, or ''; then the field and the text of each subscription that an instance has now.
-- Returns {now, whether the record was removed, all fields and texts with the time of their last report, whether the change
-- must be logged}.
local KNOWN = KEYS[10]
local removed = 0
if ARGV[1] ~= '' then
  removed = redis.call('HDEL', KNOWN, ARGV[1])
  if redis.call('HDEL', ABOUT, 'on ' .. ARGV[1]) == 1 then
    unsaid('')
  end
end
for i = 2, #ARGV, 2 do
  redis.call('HSET', KNOWN, ARGV[i], int(NOW) .. ' ' .. ARGV[i + 1])
  if redis.call('HSETNX', ABOUT, 'on ' .. ARGV[i], '') == 1 then
    unsaid('')
  end
end
return {NOW, removed, all(KNOWN, MOST), pending('')}

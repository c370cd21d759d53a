-- Stores or deletes a subscription's progress in replaying an event stream.
-- KEYS: see common.lua.
-- ARGV: the subscription's queue, the encoded progress report ('' to delete it).
-- Returns: 0.
if ARGV[2] == '' then
  redis.call('HDEL', REPORTS, ':' .. ARGV[1])
else
  redis.call('HSET', REPORTS, ':' .. ARGV[1], format_int(NOW) .. ' ' .. ARGV[2])
end
return 0

-- Stores or deletes a subscription's progress in replaying an event stream.
-- KEYS: see common.lua.
-- ARGV: the subscription's queue, the encoded progress report ('' to delete it).
-- Returns: 0.
local queue, progress = unpack(ARGV)
if progress == '' then
  redis.call('HDEL', REPORTS, ':' .. queue)
else
  redis.call('HSET', REPORTS, ':' .. queue, format_int(NOW) .. ' ' .. progress)
end
return 0

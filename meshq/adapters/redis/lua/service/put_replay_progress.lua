-- ARGV the queue of a replay subscription, the report of how far it was copied ('' for a subscription that is gone).
if ARGV[2] == '' then
  redis.call('HDEL', REPORTS, ':' .. ARGV[1])
else
  redis.call('HSET', REPORTS, ':' .. ARGV[1], int(NOW) .. ' ' .. ARGV[2])
end
return 0

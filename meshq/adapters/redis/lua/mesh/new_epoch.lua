-- Who read the picture of one epoch found that a service has other data now. ARGV epoch, random, that epoch.
begin(ARGV[1])
if redis.call('HGET', STATE, 'epoch') == ARGV[3] then -- else somebody has said it
  lose(ARGV[1], ARGV[2])
end
return last()

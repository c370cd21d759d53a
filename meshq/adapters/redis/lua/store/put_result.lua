-- A durable call has its result. KEYS: of the call (record_accepted.lua), of its result. ARGS: called, status, result ("" if only the
-- status is kept), how long the result is kept, how long it is known that there was one. What failed may be replayed, so a later result
-- takes its place; else the first stays. Replies whether it was taken.
return each(2, 5, function(k, a)
  local key, kept = KEYS[k + 1], ARGS[a + 4]
  local known = redis.call('HGET', key, 'status')
  if known and tonumber(known) < 400 then
    return false
  end
  redis.call('HSET', key, 'called', ARGS[a + 1], 'status', ARGS[a + 2], 'until', int(now() + kept))
  redis.call('PEXPIRE', key, ARGS[a + 5])
  if ARGS[a + 3] ~= '' then
    redis.call('SET', KEYS[k + 2], ARGS[a + 3], 'PX', kept)
  elseif known then
    redis.call('DEL', KEYS[k + 2])
  end
  return true
end)

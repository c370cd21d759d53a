-- Add to an account that goes down by itself, a millisecond in each. ARGS: how much. Replies how much is in it now.
return each(1, 1, function(k, a)
  local time = now()
  local ends = math.max(time, tonumber(redis.call('GET', KEYS[k + 1]) or 0)) + ARGS[a + 1]
  redis.call('SET', KEYS[k + 1], string.format('%.3f', ends), 'PX', int(math.ceil(ends - time)))
  return ends - time
end)

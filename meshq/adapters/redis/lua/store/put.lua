-- An offset, a large response, or the last try at a durable call. ARGS: what it is, how long it is known (0: for ever).
return each(1, 2, function(k, a)
  if ARGS[a + 2] > 0 then
    redis.call('SET', KEYS[k + 1], ARGS[a + 1], 'PX', ARGS[a + 2])
  else
    redis.call('SET', KEYS[k + 1], ARGS[a + 1])
  end
  return true
end)

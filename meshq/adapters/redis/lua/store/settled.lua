-- A started call has its result: forget its last try, and keep its mark (mark_started.lua) no longer than ARGS says. KEYS: of the mark, of the try.
return each(2, 1, function(k, a)
  redis.call('DEL', KEYS[k + 2])
  return redis.call('GET', KEYS[k + 1]) == 's' and redis.call('PEXPIRE', KEYS[k + 1], ARGS[a + 1], 'LT') == 1
end)

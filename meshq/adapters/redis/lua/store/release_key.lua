-- Give up a claim on a key. ARGS: as of `find`, then what is left for the next one who claims it ("" for nothing), and how long.
return each(3, 5, function(k, a)
  local name, digest, owner = find(k, a)
  local held = digest == ARGS[a + 1] and owner == ARGS[a + 3]
  if held then
    redis.call('DEL', name)
    if ARGS[a + 4] ~= '' then
      redis.call('SET', KEYS[k + 3], ARGS[a + 4], 'PX', ARGS[a + 5])
    end
  end
  return held
end)

-- Keep the answer for a key. ARGS: as of `find`, then the status, the answer ("" if only the status is kept), how long. Replies
-- whether it was done: not where another has the key.
return each(3, 6, function(k, a)
  local name, digest, owner = find(k, a)
  if digest and (digest ~= ARGS[a + 1] or owner ~= ARGS[a + 3]) then
    return false
  end
  redis.call('SET', name, ARGS[a + 1] .. '=' .. ARGS[a + 4] .. ARGS[a + 5], 'PX', ARGS[a + 6])
  return true
end)

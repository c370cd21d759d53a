-- Claim an idempotency key. ARGS: as of `find`, then how long, and when the claim ends whose owner is lost. Replies {state},
-- {"new", what was left for it}, {"running", when that claim ends}, {"done", answer}, {"not kept", status}, or {"evicted"} where nobody can know any more.
local evicted

-- Whether this server has thrown away keys that were to be kept, and may do so again.
local function evicts()
  if evicted == nil then
    local stats = redis.pcall('INFO', 'stats') -- an error without the right to it
    evicted = type(stats) == 'string' and string.match(stats, 'evicted_keys:[1-9]') ~= nil
      and not string.find(redis.call('INFO', 'memory'), 'maxmemory_policy:noeviction', 1, true)
  end
  return evicted
end

return each(3, 5, function(k, a)
  local name, digest, owner, rest = find(k, a)
  if digest and digest ~= ARGS[a + 1] then
    return {'reused'}
  end
  if digest and not owner then
    return #rest > 3 and {'done', rest:sub(4)} or {'not kept', tonumber(rest)}
  end
  if owner and owner ~= ARGS[a + 3] and rest ~= ARGS[a + 5] then
    return {'running', rest}
  end
  if not digest and evicts() then
    return {'evicted'}
  end
  local claim = ARGS[a + 1] .. ' ' .. ARGS[a + 3] .. ' ' .. int(now() + ARGS[a + 4])
  redis.call('SET', name, claim, 'PX', ARGS[a + 4])
  return {'new', redis.call('GET', KEYS[k + 3]) or ''}
end)

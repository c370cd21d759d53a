-- Claims an idempotency key, or returns its state.
-- KEYS: those of find_claim(), then the key of the retry state.
-- ARGS: those of find_claim(), then the claim's TTL, the expiry time of an abandoned claim that can be taken over, and
--   whether Redis is full (see ALIASES in scripts.py).
-- Returns one of:
--   {'new', retry state}       the caller now holds the claim
--   {'running', claim expiry}  another owner holds it
--   {'done', response}         the request has completed
--   {'not stored', status}     the request has completed, but its response was not stored
--   {'reused'}                 the key was used for a request with a different digest
--   {'evicted'}                the key is missing, but Redis may have evicted it
--   {'full'}                   the key is new, and Redis has no space for it
local evicted

-- Returns whether this server has evicted keys and its maxmemory-policy still allows eviction.
local function has_evicted_keys()
  if evicted == nil then
    local stats = redis.pcall('INFO', 'stats') -- an error if the user cannot run INFO
    evicted = type(stats) == 'string' and string.match(stats, 'evicted_keys:[1-9]') ~= nil
      and not string.find(redis.call('INFO', 'memory'), 'maxmemory_policy:noeviction', 1, true)
  end
  return evicted
end

return for_each_item(3, 6, function(key_offset, arg_offset)
  local key, digest, owner, rest = find_claim(key_offset, arg_offset)
  if digest and digest ~= ARGS[arg_offset + 1] then
    return {'reused'}
  end
  if digest and not owner then
    return #rest > 3 and {'done', rest:sub(4)} or {'not stored', tonumber(rest)}
  end
  if owner and owner ~= ARGS[arg_offset + 3] and rest ~= ARGS[arg_offset + 5] then
    return {'running', rest}
  end
  if not digest and has_evicted_keys() then
    return {'evicted'}
  end
  if not digest and ARGS[arg_offset + 6] then
    return {'full'}
  end
  local expires_ms = now_ms() + ARGS[arg_offset + 4]
  local claim = ARGS[arg_offset + 1] .. ' ' .. ARGS[arg_offset + 3] .. ' ' .. format_int(expires_ms)
  redis.call('SET', key, claim, 'PX', ARGS[arg_offset + 4])
  return {'new', redis.call('GET', KEYS[key_offset + 3]) or ''}
end)

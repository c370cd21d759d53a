-- Acquires the lease on an idempotency key, or returns its state.
-- KEYS: those of find_entry(), then the key of the retry state.
-- ARGS: those of find_entry(), then the lease's TTL, the expiry time of an abandoned lease that can be taken over, and
--   whether Redis is full (see ALIASES in scripts.py).
-- Returns one of:
--   {'new', retry state}       the caller now holds the lease
--   {'running', lease expiry}  another owner holds it
--   {'done', status, ID}       the request has completed; the ID of its response is '' if that was not stored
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
  local retry_state_key = KEYS[key_offset + 3]
  local digest, _, owner, ttl_ms, abandoned_expiry_ms, is_full = unpack(ARGS, arg_offset + 1, arg_offset + 6)
  local key, entry = find_entry(key_offset, arg_offset)
  if entry then
    if entry.digest ~= digest then
      return {'reused'}
    elseif entry.status then
      return {'done', entry.status, entry.response_id}
    elseif entry.owner ~= owner and entry.expires_ms ~= abandoned_expiry_ms then
      return {'running', entry.expires_ms}
    end
  elseif has_evicted_keys() then
    return {'evicted'}
  elseif is_full then
    return {'full'}
  end
  redis.call('SET', key, digest .. ' ' .. owner .. ' ' .. format_int(now_ms() + ttl_ms), 'PX', ttl_ms)
  return {'new', redis.call('GET', retry_state_key) or ''}
end)

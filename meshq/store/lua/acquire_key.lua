-- Acquires the lease on an idempotency key, or returns its state.
-- KEYS: those of find_entry(), then the key of the retry state.
-- ARGS: those of find_entry(), then the lease's TTL, the silence after which to take another owner's lease over (0 for
--   never), and whether Redis is full (see ALIASES in redis/library.py).
-- Returns one of:
--   {'new', retry state}       the caller now holds the lease
--   {'running', lease expiry}  another owner holds it
--   {'claimed', expiry, owner, digest}  another job has claimed the key (core/jobs/keys.py)
--   {'done', status, ID}       the request has completed; the ID of its response is '' if that was not stored
--   {'reused'}                 the key was used for a request with a different digest
--   {'unreadable', value}      the key has a value that this release cannot read
--   {'evicted'}                the key is missing, but Redis may have evicted it
--   {'full'}                   the key is new, and Redis has no space for it
local MAX_POLL_GAP_MS = 1500 -- waiters poll every second
local now = now_ms()
local evicted

local function write_lease(key, lease)
  local times = {format_int(lease.expires_ms), format_int(lease.silent_ms), format_int(lease.polled_ms)}
  local value = lease.digest .. ' ' .. lease.owner .. ' ' .. table.concat(times, ' ')
  redis.call('SET', key, value, 'PX', format_int(math.max(1, lease.expires_ms - now)))
end

-- Adds a waiter's poll to the lease's silence: how long all waiters together have watched it without seeing a renewal.
-- A longer gap between two polls does not count, because Redis may have been unavailable, also to the owner.
local function record_poll(key, lease)
  if lease.polled_ms > 0 then
    lease.silent_ms = lease.silent_ms + math.max(0, math.min(now - lease.polled_ms, MAX_POLL_GAP_MS))
  end
  lease.polled_ms = now
  write_lease(key, lease)
end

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
  local digest, _, owner, ttl_ms, max_silent_ms, is_full = unpack(ARGS, arg_offset + 1, arg_offset + 6)
  local key, entry = find_entry(key_offset, arg_offset)
  if entry then
    if entry.unreadable then
      return {'unreadable', entry.unreadable}
    elseif entry.owner and entry.owner ~= owner and entry.owner:find('^job:') then
      return {'claimed', entry.expires_ms, entry.owner, entry.digest}
    elseif entry.digest ~= digest then
      return {'reused'}
    elseif entry.status then
      return {'done', entry.status, entry.response_id}
    elseif entry.owner ~= owner then
      if max_silent_ms > 0 then
        record_poll(key, entry)
      end
      if max_silent_ms == 0 or entry.silent_ms < max_silent_ms then
        return {'running', entry.expires_ms}
      end
    end
  elseif has_evicted_keys() then
    return {'evicted'}
  elseif is_full then
    return {'full'}
  end
  write_lease(key, {digest = digest, owner = owner, expires_ms = now + ttl_ms, silent_ms = 0, polled_ms = 0})
  return {'new', redis.call('GET', retry_state_key) or ''}
end)

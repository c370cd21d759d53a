-- Stores the response for an idempotency key. It is pinned if it has an origin that has not succeeded, and fits the
-- quota for pinning. Otherwise it is cached (quota.lua).
-- KEYS: the response, and the two keys of its origin (unpin_responses.lua).
-- ARGS: service, response ID, response, TTL, whether it has an origin, the quota, the quota for pinning.
-- Returns: whether the response is stored.
local OVERHEAD_BYTES = 300 -- approximately what Redis needs for a key, its expiry and its index entry

local replies = for_each_item(3, 7, function(key_offset, arg_offset)
  local response_key, pins_key, succeeded_key = unpack(KEYS, key_offset + 1, key_offset + 3)
  local service, id, response, ttl_ms, has_origin, limit, pin_limit = unpack(ARGS, arg_offset + 1, arg_offset + 7)
  if redis.call('EXISTS', response_key) == 1 then -- a repeated write
    return true
  end
  local size = #response + OVERHEAD_BYTES
  local expires_ms = started_ms + ttl_ms
  local should_pin = has_origin and redis.call('EXISTS', succeeded_key) == 0
  local pinned_bytes = should_pin and get_plausible_bytes(RESERVED_BYTES .. ':' .. service)
  if should_pin and size <= get_share_room(pinned_bytes, get_reserved_bytes(), pin_limit) then
    add_bytes(RESERVED_BYTES, service, size, expires_ms)
    shrink_cache(get_cache_capacity(limit))
    call_shared('SADD', pins_key, table.concat({service, id, format_int(size), format_int(expires_ms)}, ' '))
    redis.call('PEXPIRE', pins_key, ttl_ms)
  else
    local capacity = get_cache_capacity(limit)
    if size > capacity or not shrink_cache(capacity - size) then
      return false
    end
    add_to_cache(service, id, size, expires_ms, ttl_ms)
  end
  redis.call('SET', response_key, response, 'PX', ttl_ms)
  return true
end)
save_counters()
return replies

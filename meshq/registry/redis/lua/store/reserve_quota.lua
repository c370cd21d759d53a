-- Reserves or releases storage quota, and evicts the cached responses that have borrowed it (quota.lua).
-- KEYS: the counter. For results, it is the one that only the service can write.
-- ARGS: service, whether the amount is the size of a result, amount (negative to release), TTL of the stored data,
--   limit before scaling (see get_memory()).
-- Returns: whether the reservation was granted.

-- The part of the quota that a service gets whatever the shared counters say: 4 MiB by default. It is small, so that many
-- busy services still leave room for responses.
local GUARANTEED_SHARE = 1 / 64

local function can_store_result(key, amount, limit)
  local own_bytes = get_usage(key)
  return own_bytes + amount <= GUARANTEED_SHARE * limit * get_memory().scale or fits_share(own_bytes, amount, limit)
end

local function reserve_result(key, service, amount, expires_ms, limit)
  local is_granted = amount < 0 or can_store_result(key, amount, limit)
  if is_granted then
    add_to_bucket(key, amount, expires_ms)
    add_bytes(RESERVED_BYTES, service, amount, expires_ms)
  end
  if amount > 0 then
    shrink_cache(get_cache_capacity(limit))
  end
  return is_granted
end

local replies = for_each_item(1, 5, function(key_offset, arg_offset)
  local key = KEYS[key_offset + 1]
  local service, is_result, amount, ttl_ms, limit = unpack(ARGS, arg_offset + 1, arg_offset + 5)
  local expires_ms = started_ms + ttl_ms
  if is_result then
    return reserve_result(key, service, amount, expires_ms, limit)
  end
  if amount > 0 and get_usage(key) + amount > limit * get_memory().scale then
    return false
  end
  add_to_bucket(key, amount, expires_ms)
  return true
end)
save_counters()
return replies

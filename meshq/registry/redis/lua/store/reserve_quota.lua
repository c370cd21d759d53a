-- Reserves or releases storage quota, and evicts the cached responses that have borrowed it (quota.lua).
-- KEYS: the counter. For results, it is the one that only the service can write.
-- ARGS: service, whether the amount is the size of a result, amount (negative to release), TTL of the stored data,
--   limit before scaling (see get_memory()).
-- Returns: whether the reservation was granted.

-- A refusal needs a fact that no other service can forge: the service's results exceed either the largest possible
-- share, or the memory that is really left for results. The shared counters can only waive the second condition.
local function can_store_result(key, service, amount, limit)
  local server = get_memory()
  local own_bytes = get_usage(key) + amount
  if own_bytes > limit * server.scale * SHARE_FACTOR / (SHARE_FACTOR + 1) then
    return false
  end
  local free_bytes = RESULTS_FILL * server.scale * DEFAULT_MAXMEMORY - server.used_bytes - amount
  local evictable_bytes = math.max(get_usage(CACHED_BYTES), 0)
  return own_bytes <= free_bytes + evictable_bytes or fits_share(service, amount, limit)
end

local function reserve_result(key, service, amount, expires_ms, limit)
  local is_granted = amount < 0 or can_store_result(key, service, amount, limit)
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

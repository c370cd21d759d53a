-- Reserves or releases storage quota, and evicts the cached responses that have borrowed it (quota.lua).
-- KEYS: the mesh-wide counter, and the service's counter. For a quota without shares, both keys are the same.
-- ARGS: amount (negative to release), TTL of the stored data, mesh-wide limit before scaling (see get_memory()).
-- Returns: whether the reservation was granted.
local replies = for_each_item(2, 3, function(key_offset, arg_offset)
  local mesh_key, service_key = unpack(KEYS, key_offset + 1, key_offset + 2)
  local amount, ttl_ms, limit = unpack(ARGS, arg_offset + 1, arg_offset + 3)
  local is_granted = reserve(mesh_key, service_key, amount, started_ms + ttl_ms, limit)
  if mesh_key == RESERVED_BYTES and amount > 0 then
    shrink_cache(get_cache_capacity(limit))
  end
  return is_granted
end)
save_counters()
return replies

-- Reserves room for results, and evicts the cached responses that have borrowed it (quota.lua).
-- KEYS: the counter of one job history's small results, and of its large ones up to the guaranteed share. Only its called
--   service can write it, so it does not reflect the results that the caller has freed or extended.
-- ARGS: the called service, the caller, the size of the results (0 to only measure), their `ResultClass`, the time for
--   which they are guaranteed, the quota before scaling (see get_memory()).
-- Returns: a `Room` of core/jobs/result_room.py.

-- A history's results may take this multiple of the memory that remains below the fill level of their class. So a busy
-- history stops well before that level, and leaves room for the other histories' results and records.
local MEMORY_SHARE_FACTOR = 8
local MAX_FILL = {large = RESULTS_FILL, small = RESULTS_FILL, optional = SHRINK_FILL}
local UNLIMITED_BYTES = 2^40
local reserved_in_call = 0 -- which get_memory() does not reflect

local function get_memory_room(own_bytes, class)
  local server = get_memory()
  if server.is_unlimited then
    return UNLIMITED_BYTES
  end
  local max_bytes = server.scale * DEFAULT_MAXMEMORY
  -- A server that evicts keys has no fill level, and must not be made to evict.
  local used_bytes = server.fill > 0 and server.fill * max_bytes + reserved_in_call or own_bytes
  return (MEMORY_SHARE_FACTOR * (MAX_FILL[class] * max_bytes - used_bytes) - own_bytes) / (MEMORY_SHARE_FACTOR + 1)
end

local replies = for_each_item(1, 6, function(key_offset, arg_offset)
  local key = KEYS[key_offset + 1]
  local service, caller, size, class, ttl_ms, limit = unpack(ARGS, arg_offset + 1, arg_offset + 6)
  local own_bytes = get_usage(key)
  local large_key = get_results_key(service, caller)
  local large_bytes = math.max(get_plausible_bytes(large_key), math.min(get_usage(large_key), own_bytes))
  local guaranteed_room = get_guaranteed_bytes(limit) - own_bytes
  -- START_FILL leaves room for the guaranteed shares, so that the running jobs of a quiet history can always finish.
  local room = math.max(get_memory_room(own_bytes + large_bytes, class), guaranteed_room)
  local max_bytes = UNLIMITED_BYTES
  if class == 'large' then
    local share_room = get_share_room(large_bytes, get_reserved_bytes(), limit)
    room = math.min(room, math.max(share_room, get_memory().fill < GUARANTEED_SHARE_FILL and guaranteed_room or 0))
    max_bytes = get_share_room(0, 0, limit)
  end
  local is_granted = 0 < size and size <= room
  if is_granted then
    room = room - size
    reserved_in_call = reserved_in_call + size
    if class ~= 'large' or guaranteed_room > 0 then
      add_to_bucket(key, size, started_ms + ttl_ms)
    end
    if class == 'large' then
      add_result_bytes(service, caller, size, started_ms + ttl_ms)
    end
  end
  shrink_cache(get_cache_capacity(limit))
  return {is_granted, math.floor(math.max(0, room)), math.floor(max_bytes)}
end)
save_counters()
return replies

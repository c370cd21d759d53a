-- Records that an origin has succeeded, and moves its pinned responses to the cache (quota.lua).
-- KEYS: the origin's set of "<service> <response ID> <size> <expiry time>", and the mark of its success. The mark keeps
--   later responses from being pinned, such as those of calls that the origin did not wait for.
-- ARGS: the longest TTL of a response.
-- Returns: whether pinned responses remain, so that the call must be repeated.
local MARK_TTL_MS = 3600000 -- marks count against no quota. A call that ends later keeps its response pinned.
local remaining_count = 1000 -- per call, because a script blocks Redis

local replies = for_each_item(2, 1, function(key_offset, arg_offset)
  local pins_key, succeeded_key = unpack(KEYS, key_offset + 1, key_offset + 2)
  local ttl_ms = ARGS[arg_offset + 1]
  if get_memory().fill <= HISTORY_FILL then
    redis.call('SET', succeeded_key, 1, 'PX', MARK_TTL_MS)
  end
  for _, pin in ipairs(call_shared('SPOP', pins_key, remaining_count)) do
    remaining_count = remaining_count - 1
    local service, id, size, expires_ms = pin:match('^(%S+) (%x+) (%d+) (%d+)$')
    if parse_count(size) and parse_count(expires_ms) then
      add_bytes(RESERVED_BYTES, service, -tonumber(size), tonumber(expires_ms))
      add_to_cache(service, id, tonumber(size), tonumber(expires_ms), ttl_ms)
    end
  end
  return redis.call('EXISTS', pins_key) == 1
end)
save_counters()
return replies

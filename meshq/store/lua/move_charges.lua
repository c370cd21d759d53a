-- Changes the time until which large results count against the storage quota (quota.lua).
-- KEYS: the counter of all large results.
-- ARGS: the called service, the caller, {charged bytes, present end of the guarantee} for each result, and the new
--   guarantee from now on (0 for results that have been deleted).
-- Returns: true.
local replies = for_each_item(1, 4, function(_, arg_offset)
  local service, caller, charges, ttl_ms = unpack(ARGS, arg_offset + 1, arg_offset + 4)
  for _, charge in ipairs(charges) do
    local size, until_ms = unpack(charge)
    add_result_bytes(service, caller, -size, until_ms)
    if ttl_ms > 0 then
      add_result_bytes(service, caller, size, math.max(until_ms, started_ms + ttl_ms))
    end
  end
  return true
end)
save_counters()
return replies

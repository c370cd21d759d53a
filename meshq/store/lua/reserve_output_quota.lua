-- Reserves quota for a job's output, which is counted with its history's large results (quota.lua).
-- KEYS: the counter of all large results.
-- ARGS: the called service, the caller, the bytes, until when they count, the quota before scaling (see get_memory()).
-- Returns: whether they were granted.
--
-- An unfinished job's output does not expire, and the job cannot finish without room for its result. So output stops at
-- half of the history's share.
local replies = for_each_item(1, 5, function(_, arg_offset)
  local service, caller, size, until_ms, limit = unpack(ARGS, arg_offset + 1, arg_offset + 5)
  local own_bytes = get_plausible_bytes(get_results_key(service, caller))
  local share_bytes = own_bytes + get_share_room(own_bytes, get_reserved_bytes(), limit)
  if own_bytes + size > share_bytes / 2 or get_memory().fill > HISTORY_FILL then
    return false
  end
  add_result_bytes(service, caller, size, until_ms)
  shrink_cache(get_cache_capacity(limit))
  return true
end)
save_counters()
return replies

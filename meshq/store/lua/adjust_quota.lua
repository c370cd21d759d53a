-- Moves or refunds the charges for the output of jobs (job/output.lua, quota.lua).
-- KEYS: the counter of all large results.
-- ARGS: the called service, the caller, and {bytes, until when they count} for each change. A refund is negative.
-- Returns: true.
local replies = for_each_item(1, 3, function(_, arg_offset)
  local service, caller, changes = unpack(ARGS, arg_offset + 1, arg_offset + 3)
  for _, change in ipairs(changes) do
    add_result_bytes(service, caller, change[1], change[2])
  end
  return true
end)
save_counters()
return replies

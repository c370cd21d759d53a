-- Sets the state that an instance reports.
-- KEYS: see common.lua.
-- ARGV: instance ID, owner, state.
-- Returns: see update_instance() in common.lua.
local state = ARGV[3]
return update_instance(function(_, status)
  local changed = status.state ~= state
  status.state = state
  return changed
end)

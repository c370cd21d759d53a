-- Ends the instance's own pause, or the operator's.
-- KEYS: see common.lua.
-- ARGV: instance ID, owner ('' for an operator).
-- Returns: see update_instance() in common.lua.
local owner = ARGV[2]
local requester = owner == '' and 'operator' or 'own'
return update_instance(function(id)
  local commands = read_commands(id)
  local changed = commands[requester] ~= nil
  commands[requester] = nil
  return changed, write_commands(id, commands)
end)

-- Pauses an instance. The instance's own pause and the operator's are stored separately.
-- KEYS: see common.lua.
-- ARGV: instance ID, owner ('' for an operator), reason, duration in ms ('' to pause until resumed).
-- Returns: see update_instance() in common.lua.
local _, owner, reason, duration = unpack(ARGV)
local requester = owner == '' and 'operator' or 'own'
return update_instance(function(id)
  local commands = read_commands(id)
  local previous = commands[requester]
  local duration_ms = tonumber(duration)
  local pause = {reason = reason, ['until'] = duration_ms and NOW + duration_ms}
  commands[requester] = pause
  local changed = not (previous and previous.reason == pause.reason and previous['until'] == pause['until'])
  return changed, write_commands(id, commands)
end)

-- Records an operator's request to drain an instance.
-- KEYS: see common.lua.
-- ARGV: instance ID, '' (the owner value of an operator).
-- Returns: see update_instance() in common.lua.
return update_instance(function(id)
  local commands = read_commands(id)
  local changed = not commands.drain
  commands.drain = true
  write_commands(id, commands)
  return changed
end)

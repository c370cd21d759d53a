-- Replaces an instance's metadata.
-- KEYS: see common.lua.
-- ARGV: instance ID, owner, metadata (msgpack; '' for none).
-- Returns: see update_instance() in common.lua.
local metadata = ARGV[3]
return update_instance(function(id)
  local field = id .. ':meta'
  if (redis.call('HGET', INSTANCES, field) or '') == metadata then
    return false
  end
  if metadata == '' then
    redis.call('HDEL', INSTANCES, field)
  else
    redis.call('HSET', INSTANCES, field, metadata)
  end
  return true
end)

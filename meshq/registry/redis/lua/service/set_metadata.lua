-- Replaces an instance's metadata.
-- KEYS: see common.lua.
-- ARGV: instance ID, owner, metadata (msgpack; '' for none).
-- Returns: see update_instance() in common.lua.
return update_instance(function(id)
  local field = id .. ':meta'
  if (redis.call('HGET', INSTANCES, field) or '') == ARGV[3] then
    return false
  end
  if ARGV[3] == '' then
    redis.call('HDEL', INSTANCES, field)
  else
    redis.call('HSET', INSTANCES, field, ARGV[3])
  end
  return true
end)

-- Replaces an instance's metadata or consumer status.
-- KEYS: see common.lua.
-- ARGV: instance ID, owner, 'meta' or 'consumer', content (msgpack; '' for none).
-- Returns: see update_instance() in common.lua.
local content = ARGV[4]
return update_instance(function(id)
  local field = id .. ':' .. ARGV[3]
  if (redis.call('HGET', INSTANCES, field) or '') == content then
    return false
  end
  if content == '' then
    redis.call('HDEL', INSTANCES, field)
  else
    redis.call('HSET', INSTANCES, field, content)
  end
  return true
end)

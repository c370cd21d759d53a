-- Notifies a service that one of its jobs with children has been cancelled.
-- KEYS: the service's set of cancelled parents.
-- ARGS: `<caller>/<job ID>`, the TTL of the set.
-- Returns: 1.
return for_each_item(1, 2, function(key_offset, arg_offset)
  local key = KEYS[key_offset + 1]
  local ttl_ms = format_int(ARGS[arg_offset + 2])
  redis.call('SADD', key, ARGS[arg_offset + 1])
  -- Another service may not set the TTL, with which it could delete the set. The owner's next instance empties the set.
  if redis.acl_check_cmd('PEXPIRE', key, ttl_ms) then
    redis.call('PEXPIRE', key, ttl_ms)
  end
  return 1
end)

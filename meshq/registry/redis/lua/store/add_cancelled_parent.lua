-- Notifies a service that one of its jobs with children has been cancelled.
-- KEYS: the service's set of cancelled parents.
-- ARGS: `<caller>/<job ID>`, the TTL of the set.
-- Returns: 1.
return for_each_item(1, 2, function(key_offset, arg_offset)
  redis.call('SADD', KEYS[key_offset + 1], ARGS[arg_offset + 1])
  return redis.call('PEXPIRE', KEYS[key_offset + 1], format_int(ARGS[arg_offset + 2]))
end)

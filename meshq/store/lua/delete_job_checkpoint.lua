-- Deletes a job's checkpoint.
-- KEYS: as for put_job_checkpoint.lua.
-- Returns: 1 if the key existed, else 0.
return for_each_item(2, 0, function(key_offset)
  local key, index = unpack(KEYS, key_offset + 1, key_offset + 2)
  redis.call('ZREM', index, key)
  return redis.call('DEL', key)
end)

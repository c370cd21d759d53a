-- Deletes a value that no quota counts: a stream offset, or a service's signing keys.
-- KEYS: the key.
-- Returns: 1 if the key existed, else 0.
return for_each_item(1, 0, function(key_offset)
  return redis.call('DEL', KEYS[key_offset + 1])
end)

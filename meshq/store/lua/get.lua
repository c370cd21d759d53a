-- Reads a value stored by put.lua or put_response.lua, or a job record.
-- KEYS: the key.
-- ARGS: none.
-- Returns: the value as a string, or false.
return for_each_item(1, 0, function(key_offset)
  return read_value(KEYS[key_offset + 1])
end)

-- Reads a job's record and its result.
-- KEYS: the record, the result (job/result.lua).
-- ARGS: size limit for the result in bytes (0 for none).
-- Returns: true if the result exceeds the limit; otherwise {record or false, result or false}.
return for_each_item(2, 1, function(key_offset, arg_offset)
  local max_bytes = ARGS[arg_offset + 1]
  local values = redis.call('MGET', KEYS[key_offset + 1], KEYS[key_offset + 2])
  values[1] = values[1] or read_value(KEYS[key_offset + 1]) -- MGET hides a key of another type
  local is_too_large = values[2] and 0 < max_bytes and max_bytes < #values[2]
  return is_too_large or values
end)

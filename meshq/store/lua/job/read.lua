-- Reads the records that the cursors of an index name.
local MAX_RECORD_BYTES = 4096 -- meshq writes none that is larger

-- Returns the encoded record of each cursor, or false.
local function read_records(prefix, cursors)
  local keys = {}
  for i = 1, #cursors do
    keys[i] = prefix .. string.sub(cursors[i], CURSOR_TIME_DIGITS + 1)
  end
  local values = #keys > 0 and redis.call('MGET', unpack(keys)) or {}
  for i = 1, #keys do
    values[i] = values[i] or read_value(keys[i]) -- MGET hides a key of another type
  end
  return values
end


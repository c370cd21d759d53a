-- Reads the records of a range of an index, without decoding them.
-- KEYS: the index.
-- ARGS: key prefix of the records, the cursor after which to start, the last cursor, the maximum number of jobs.
-- Returns: {the cursors, the record or false for each}.
local MAX_CURSOR_BYTES = 256

return for_each_item(1, 4, function(key_offset, arg_offset)
  local prefix, after, last, max_count = unpack(ARGS, arg_offset + 1, arg_offset + 4)
  local cursors = redis.call('ZRANGE', KEYS[key_offset + 1], '(' .. after, '[' .. last, 'BYLEX', 'LIMIT', 0, max_count)
  local values = read_records(prefix, cursors)
  for i, value in ipairs(values) do
    assert(#cursors[i] <= MAX_CURSOR_BYTES, 'an index entry is too long')
    if value and #value > MAX_RECORD_BYTES then
      values[i] = not has_record_header(value) and value:sub(1, MARKED_VERSION_BYTES)
    end
  end
  return {cursors, values}
end)

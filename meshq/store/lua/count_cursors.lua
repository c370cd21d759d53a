-- Counts the jobs in consecutive ranges of an index.
-- KEYS: the index.
-- ARGS: the last cursor of each range, in ascending order.
-- Returns: the number of jobs in each range.
return for_each_item(1, 1, function(key_offset, arg_offset)
  local counts = {}
  local start = '-'
  for i, cursor in ipairs(ARGS[arg_offset + 1]) do
    counts[i] = redis.call('ZLEXCOUNT', KEYS[key_offset + 1], start, '[' .. cursor)
    start = '(' .. cursor
  end
  return counts
end)

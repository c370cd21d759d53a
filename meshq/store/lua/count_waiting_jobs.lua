-- Counts the limited and the delayed jobs of one history, without reading their records.
-- KEYS: the waiting index, a sorted set of `<limited or delayed> <major version>:<end time><job ID>`. The part before
--   the colon is the entry's group. A delayed job counts until it is due, and a limited one until its record can expire.
-- ARGS: the earliest end time to count, with as many digits as in an entry.
-- Returns: {kind, major version, count} for each group that has such jobs.
local MAX_GROUPS = 64 -- a caller can write anything to its index

return for_each_item(1, 1, function(key_offset, arg_offset)
  local index = KEYS[key_offset + 1]
  local counts = {}
  local group_end = '-'
  for _ = 1, MAX_GROUPS do
    local entry = redis.call('ZRANGE', index, group_end, '+', 'BYLEX', 'LIMIT', 0, 1)[1]
    local group, kind, major = (entry or ''):match('^((%l+) (%-?%d+)):')
    if not group then
      break
    end
    group_end = '(' .. group .. ';' -- the character after the colon
    local count = redis.call('ZLEXCOUNT', index, '[' .. group .. ':' .. ARGS[arg_offset + 1], group_end)
    if count > 0 then
      counts[#counts + 1] = {kind, tonumber(major), count}
    end
  end
  return counts
end)

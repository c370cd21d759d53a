-- Searches one page of a job index, from newer to older jobs. The filters are substring tests on the encoded records,
-- which are fast but can match too much.
-- KEYS: the index, the hash of gaps (see update_jobs.lua).
-- ARGS: key prefix of the records, the newest and the oldest cursor (ZRANGE BYLEX bounds), page size, maximum number of
--   matches, ID prefix, substrings of which a record needs one, substrings of which it needs all.
-- Returns: {the last cursor examined or false at the end, a flat list of ID and record, the two times of the gaps}.
local CURSOR_TIME_DIGITS = 13

local function count_substrings(value, substrings)
  local count = 0
  for i = 1, #substrings do
    count = count + (string.find(value, substrings[i], 1, true) and 1 or 0)
  end
  return count
end

return for_each_item(2, 8, function(key_offset, arg_offset)
  local prefix, newest, oldest, page_size, limit, id_prefix, any_of, all_of = unpack(ARGS, arg_offset + 1, arg_offset + 8)
  local cursors = redis.call('ZRANGE', KEYS[key_offset + 1], newest, oldest, 'BYLEX', 'REV', 'LIMIT', 0, page_size)
  local matches, last_cursor = {}, cursors[page_size] or false
  for _, cursor in ipairs(cursors) do
    local id = cursor:sub(CURSOR_TIME_DIGITS + 1)
    local value = (id_prefix == '' or id:sub(1, #id_prefix) == id_prefix) and redis.call('GET', prefix .. id)
    if value and (#any_of == 0 or count_substrings(value, any_of) > 0) and count_substrings(value, all_of) == #all_of then
      matches[#matches + 1] = id
      matches[#matches + 1] = value
      if #matches == 2 * limit then
        last_cursor = cursor
        break
      end
    end
  end
  return {last_cursor, matches, redis.call('HMGET', KEYS[key_offset + 2], 'evicted', 'missed')}
end)

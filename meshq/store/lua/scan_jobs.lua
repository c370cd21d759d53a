-- Searches one page of a job index, from newer to older jobs. Decoding is slow, so a record must first pass substring
-- tests on its encoded form. The caller checks the matches again, because these tests can match too much.
-- `read_summary`, PARENT_BYTE and CURSOR_TIME_DIGITS come from redis/store_prelude.py.
-- An index entry, called a cursor, is a job's creation time followed by its ID.
-- KEYS: the index, the hash of gaps (see job/history.lua).
-- ARGS: key prefix of the records, the newest and the oldest cursor (ZRANGE BYLEX bounds), page size, maximum number of
--   matches, ID prefix, set of states, the mesh time, substrings of which a record needs all,
--   'top' for only top-level jobs, 'child' for only children, or '', the plain part of `JobQuery.path_prefix`,
--   `JobQuery.lists_unreadable`.
-- Returns: {the last cursor examined or false at the end, a flat list of cursor and record, the two times of the gaps,
--   whether an unreadable record was left out}. A listed one is cut to the bytes that name its format version.
--   If the maximum is 0, the matches are only counted, and the flat list has each state and its count.
local ID_START = CURSOR_TIME_DIGITS + 1 -- the position of the ID in a cursor
local EMPTY_STRING = 0xa0 -- in msgpack
local CORRUPTION_MS = 86400000 -- how long after a command has met a corrupt record the scans look for such records
local byte = string.byte
local find = string.find
local sub = string.sub

-- Follows `JobRecord.get_state` in core/jobs/record.py. Returns nil if the cursor is that of an expired job with the same ID.
local function get_state(value, cursor, now)
  local created, _, state, lease, due, labels, path, reason = read_summary(value)
  if created ~= tonumber(sub(cursor, 1, ID_START - 1)) then
    return nil
  end
  if (state == 'scheduled' and due <= now) or (state == 'running' and 0 < lease and lease < now) then
    return 'queued', labels, path
  elseif state == 'retrying' and sub(reason, 1, #WAITING_PREFIX) == WAITING_PREFIX then
    return 'waiting', labels, path
  end
  return state, labels, path
end

local function has_state(value, cursor, stored_states, states, now)
  for i = 1, #stored_states do
    if find(value, stored_states[i], 1, true) then
      local is_valid, state = pcall(get_state, value, cursor, now)
      return not is_valid or states[state] -- the caller reports a record that it cannot decode
    end
  end
  return false
end

local function has_all(value, substrings)
  for i = 1, #substrings do
    if not find(value, substrings[i], 1, true) then
      return false
    end
  end
  return true
end

-- Follows `is_below` in core/jobs/paths.py, for a plain prefix.
local function is_below(path, path_prefix)
  return path_prefix == '' or sub(path .. '/', 1, #path_prefix + 1) == path_prefix .. '/'
end

local function count_states(values, cursors, now, labels, path_prefix)
  local counts = {}
  local result = {}
  for i = 1, #values do
    if values[i] and #values[i] <= MAX_RECORD_BYTES then
      local is_valid, state, job_labels, path = pcall(get_state, values[i], cursors[i], now)
      if not is_valid or not has_record_header(values[i]) or (state ~= nil and not IS_STATE[state]) then
        state, job_labels, path = 'unknown', '', ''
      end
      if state and has_all(tostring(job_labels), labels) and is_below(tostring(path), path_prefix) then
        counts[state] = (counts[state] or 0) + 1
      end
    end
  end
  for state, count in pairs(counts) do
    result[#result + 1] = state
    result[#result + 1] = count
  end
  return result
end

return for_each_item(2, 12, function(key_offset, arg_offset)
  local prefix, newest, oldest, page_size, limit, id_prefix, states, now, labels, tree_level, path_prefix,
    lists_unreadable = unpack(ARGS, arg_offset + 1, arg_offset + 12)
  -- A job also counts as queued if it is stored as scheduled and is due, or as running with an expired lease.
  local stored_states = states.queued and {'scheduled', 'running'} or {}
  for state in pairs(states) do
    table.insert(stored_states, 1, state) -- WAITING_PREFIX starts with 'waiting'
  end
  local page = redis.call('ZRANGE', KEYS[key_offset + 1], newest, oldest, 'BYLEX', 'REV', 'LIMIT', 0, page_size)
  local cursors = page
  if id_prefix ~= '' then
    cursors = {}
    for i = 1, #page do
      cursors[#cursors + 1] = find(page[i], id_prefix, ID_START, true) == ID_START and page[i] or nil
    end
  end
  local values = read_records(prefix, cursors)
  local matches = {}
  local has_hidden = false
  local last_cursor = page[page_size] or false
  local any_labels = #labels == 0
  if limit == 0 then
    return {last_cursor, count_states(values, cursors, now, labels, path_prefix), {}, false}
  end
  local evicted_ms, missed_ms, corrupt_ms = unpack(redis.call('HMGET', KEYS[key_offset + 2], 'evicted', 'missed', 'corrupt'))
  -- The header reveals another format. Only decoding finds an invalid field, which is too slow for a healthy history.
  local may_be_corrupt = corrupt_ms and (parse_count(corrupt_ms) or 0) > now - CORRUPTION_MS
  for i = 1, #values do
    local value = values[i]
    if value then
      local array_type, high_count, low_count, parent_type = byte(value, 1, PARENT_BYTE)
      local is_readable = array_type == RECORD_HEADER and parent_type and 256 * high_count + low_count >= MIN_RECORD_FIELDS
        and not (may_be_corrupt and not decode_record(value))
      local is_match = lists_unreadable
      if is_readable then
        is_match = #value <= MAX_RECORD_BYTES
          and (tree_level == '' or (tree_level == 'top') == (parent_type == EMPTY_STRING))
          and (path_prefix == '' or find(value, path_prefix, 1, true))
          and (any_labels or has_all(value, labels)) and has_state(value, cursors[i], stored_states, states, now)
      else
        has_hidden = has_hidden or not lists_unreadable
        value = sub(value, 1, MARKED_VERSION_BYTES)
      end
      if is_match then
        matches[#matches + 1] = cursors[i]
        matches[#matches + 1] = value
        if #matches == 2 * limit then
          last_cursor = cursors[i]
          break
        end
      end
    end
  end
  return {last_cursor, matches, {evicted_ms, missed_ms}, has_hidden}
end)

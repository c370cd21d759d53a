-- Reads pages of a job's output (job/output.lua).
-- KEYS: the output.
-- ARGS: `started_ms` and `page` of the reader's `OutputPosition`, the maximum size of the pages, and how many to return
--   even if they exceed that.
-- Returns: false if there is no output, the start of its state if that is unreadable, and otherwise {`started_ms`, the
--   number of the first page, the pages, whether there are more}. A position in another output reads from the start.
return for_each_item(1, 4, function(key_offset, arg_offset)
  local key = KEYS[key_offset + 1]
  local started_ms, first, max_bytes, min_pages = unpack(ARGS, arg_offset + 1, arg_offset + 4)
  local state, unreadable = read_output_state(key)
  if not state then
    return unreadable or false
  end
  if started_ms ~= state.started_ms or first < 1 or first > state.pages then
    first = 1
  end
  local pages = {}
  local size = 0
  for number = first, state.pages do
    local page = redis.call('HGET', key, format_int(number))
    if not page then
      return '?'
    end
    size = size + #page + 1
    if size > max_bytes and #pages >= min_pages then
      return {state.started_ms, first, pages, true}
    end
    pages[#pages + 1] = page
  end
  return {state.started_ms, first, pages, false}
end)

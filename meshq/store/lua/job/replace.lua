-- `replace`: a new job with a unique key cancels the previous one, unless that has started.
--
-- If a document is edited every second, each job would be replaced before it starts, and none would ever run. So jobs
-- that replace each other form a series, and once that has lasted `max_postponement_ms`, its latest job is left to run.
--
-- A unique key's entry is "<start of the series> <ID>": its latest unfinished job, and the creation time of the first
-- job that this one has replaced, directly or not, before any of them had started.

local function get_unique_entry_key(history, unique_key)
  return history.prefix .. 'unique:' .. unique_key
end

-- Returns the ID and the start of the series in a unique key's entry, and then its value. An unreadable one has only that.
local function read_unique_entry(key)
  local value = read_value(key)
  local series_ms, id = ((value or '') .. ' '):match('^(%d+) (%x+) ')
  return id, parse_count(series_ms), value
end

local function has_started(record)
  return record[ATTEMPT] > 0 or record[LEASE_UNTIL_MS] > 0
end

-- Returns the start of the new job's series, and then the ID of its predecessor and the `mark_replaced` for it, if there is
-- one. Returns nil if the command is outdated. `previous_id` and `series_ms` are from the entry.
local function plan_replacement(history, id, replace, previous_id, series_ms)
  local value = series_ms and previous_id ~= id and read_value(history.prefix .. previous_id)
  local previous = value and decode_record(value)
  if value and not previous then -- only the start of its series is known
    if series_ms > replace.created_ms + MAX_REORDER_MS then
      return nil
    end
    return replace.created_ms, previous_id, {type = 'mark_replaced', replaced_by = id}
  end
  if not previous or IS_FINISHED[previous[STATE]] then
    return replace.created_ms
  end
  local own_value = read_value(history.prefix .. id)
  local own = own_value and decode_record(own_value) or create_record(replace)
  set_uniqueness(own, replace)
  -- A client that waits can get this job's result, and send the next job, before this command arrives.
  if is_later(previous, own, IS_FINISHED[own[STATE]] and 0 or MAX_REORDER_MS) then
    return nil
  end
  local is_overdue = previous[CREATED_MS] - series_ms >= replace.max_postponement_ms
  local is_due_earlier = math.max(replace.due_ms, replace.created_ms) < previous[DUE_MS] -- so it postpones nothing
  local is_cancelled = not has_started(previous) and (is_due_earlier or not is_overdue)
  local mark_replaced = {type = 'mark_replaced', replaced_by = id, is_cancelled = is_cancelled}
  return is_cancelled and series_ms or replace.created_ms, previous_id, mark_replaced
end

-- A job that waits for a year outlasts its entry, and possibly Redis's data.
local function renew_unique_entry(history, id, record)
  local key = get_unique_entry_key(history, record[UNIQUE_KEY])
  local latest_id, _, value = read_unique_entry(key)
  if not value or latest_id == id then
    redis.call('SET', key, value or format_int(record[CREATED_MS]) .. ' ' .. id, 'PX', history.limits.unfinished_ttl_ms)
  end
end

local function delete_unique_entry(history, id, record)
  local key = get_unique_entry_key(history, record[UNIQUE_KEY])
  if read_unique_entry(key) == id then
    redis.call('DEL', key)
  end
end

function apply.replace(stored, replace, job)
  local record = apply.accept(stored, replace, job)
  record[SENDER] = replace.sender
  return record
end

-- A `replace` causes this command for the predecessor. Unless it is cancelled now, that gets one attempt (`is_outdated`).
function apply.mark_replaced(stored, command)
  stored[REPLACED_BY] = command.replaced_by
  if command.is_cancelled and stored[CANCELLED_BY] == '' then
    stored[CANCELLED_BY] = CANCELLED_BY_CALLER
  end
  return stored
end


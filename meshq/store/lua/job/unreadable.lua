-- A job whose record this release cannot read. The record may say that the job is cancelled, running or finished, so no
-- message may start the job, and only an operator's cancellation may replace the record.
local AWAITS_REPLY = {acquire = true, check = true, report = true, cancel = true, discard = true}
local MAX_WAITING_GROUPS = 64 -- as in count_waiting_jobs.lua

-- While its message waits, the job counts as delayed. The record cannot name that entry of the waiting index, so its end
-- time is rounded to a period that exceeds the time between two deferrals. The next command can then find the entry.
local WAIT_PERIOD_MS = 1.25 * UNREADABLE_RECHECK_MS
local WAIT_PERIODS = 2

-- Returns the entries that the job can have in the waiting index for one major version: as limited, and then as delayed,
-- the latest first.
local function list_possible_waits(history, id, major, created_ms)
  local entries = {string.format(WAITING_ENTRY_FORMAT, 'limited', major, created_ms + history.limits.unfinished_ttl_ms) .. id}
  for period = WAIT_PERIODS, 0, -1 do
    local end_ms = (math.floor(now / WAIT_PERIOD_MS) + period) * WAIT_PERIOD_MS
    entries[#entries + 1] = string.format(WAITING_ENTRY_FORMAT, 'delayed', major, end_ms) .. id
  end
  return entries
end

local function record_wait(history, id, defer)
  local entries = list_possible_waits(history, id, defer.major, defer.created_ms)
  if not call_shared('ZSCORE', history.waiting_index, entries[1]) then
    remove_from_index(history.waiting_index, {unpack(entries, 3)})
    add_to_waiting_index(history, {entries[2]})
  end
end

-- Returns the job's entries in the waiting index, whatever its major version.
local function find_waits(history, id, created_ms)
  local entries = {}
  local group_end = '-'
  for _ = 1, MAX_WAITING_GROUPS do
    local first = call_shared('ZRANGE', history.waiting_index, group_end, '+', 'BYLEX', 'LIMIT', 0, 1)[1]
    local group, major = (first or ''):match('^(%l+ (%-?%d+)):')
    if not group then
      break
    end
    for _, entry in ipairs(list_possible_waits(history, id, tonumber(major), created_ms)) do
      entries[#entries + 1] = call_shared('ZSCORE', history.waiting_index, entry) and entry or nil
    end
    group_end = '(' .. group .. ';' -- the character after the colon
  end
  return entries
end

-- Returns the record that an operator's cancellation starts from, or nil if the unreadable one must stay. That of a
-- finished job is given up only if a message waits for it, and never together with a result.
local function replace_unreadable(history, id, command)
  if command.type ~= 'cancel' or command.cancelled_by == CANCELLED_BY_CALLER or has_result({key = history.prefix .. id}) then
    return nil
  end
  local waits = find_waits(history, id, command.created_ms)
  local cursor = string.format(CURSOR_TIME_FORMAT, command.created_ms) .. id
  if #waits == 0 and call_shared('ZSCORE', history.finished_index, cursor) then
    return nil
  end
  remove_from_index(history.waiting_index, waits)
  local record = new_record()
  record[CREATED_MS] = command.created_ms
  record[HAS_CHILDREN] = true -- it may have had some
  record[REASON] = UNREADABLE_RECORD
  return record
end

-- The cancellation that has replaced an unreadable record was confirmed without knowing whether the job had a holder. So
-- that holder's success only completes it.
local function uphold_cancellation(stored, report)
  if stored[STATE] == 'cancelled' and stored[REASON] == UNREADABLE_RECORD then
    report.state = report.state == 'succeeded' and 'cancelled' or report.state
    report.reason = UNREADABLE_RECORD
    report.result, report.result_bytes, report.result_form = nil, 0, ''
  end
end

-- Leaves the record as it is, and returns the command's reply, if any. The record and its listing must outlast the job's
-- message.
local function keep_unreadable(history, id, command, value)
  if has_record_header(value) then -- a scan would otherwise take it for a readable record that does not match
    record_gap(history, 'corrupt', now)
  end
  if command.type == 'acquire' or command.type == 'check' then
    for _, key in ipairs({history.prefix .. id, history.unfinished_index, history.finished_index}) do
      redis.call('PEXPIRE', key, history.limits.unfinished_ttl_ms, 'GT')
    end
  elseif command.type == 'defer' then
    record_wait(history, id, command)
  elseif command.type == 'mark_replaced' then
    postpone_replacement(history, id, command.replaced_by)
  end
  return AWAITS_REPLY[command.type] and {id, value:sub(1, MARKED_VERSION_BYTES), 'unreadable'} or nil
end

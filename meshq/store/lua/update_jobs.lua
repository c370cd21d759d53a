-- Applies commands to the jobs that one service has sent to another. The rules of each command are in job/.
-- KEYS: as for `open_history` in job/history.lua, then the streams of changes, of outcomes and of revisions.
-- ARGS: as for `open_history`, then an encoded map of job ID to `JobUpdate`, and the time up to which jobs have lost an
--   update (or 0).
-- Returns: {number of unfinished jobs, number of finished jobs, {ID, record or false, `StartDecision` or false} for each
--   job that `needs_reply`, the changes for adjust_quota.lua}.
--   An unreadable record is cut to the bytes that name its format version.
local EXTRA_CLEANUP = 100 -- jobs evicted per call beyond the number added, so that a history can shrink
local HAS_MESSAGE = {accept = true, replace = true, acquire = true, report = true, defer = true, read = true}

-- Returns the record that results from a command, or nil if the command does not apply, and the values of
-- `decide_start`.
local function apply_command(stored, command, job)
  local found
  if stored and stored[MISSES] ~= 0 and HAS_MESSAGE[command.type] then
    stored[MISSES] = 0
    stored[STATE] = stored[STATE] == 'unknown' and 'queued' or stored[STATE]
    found = stored
  end
  local record, decision, replaced = apply[command.type](stored, command, job)
  record = record or found
  if not record then
    return nil, decision, replaced
  end
  if not IS_FINISHED[record[STATE]] then
    record[RESULT_UNTIL_MS] = 0
  end
  if record[LEASE_UNTIL_MS] == 0 and not IS_FINISHED[record[STATE]] then -- there is no attempt to stop
    if record[CANCELLED_BY] == '' and is_outdated(record) then
      record[CANCELLED_BY] = CANCELLED_BY_CALLER
    end
    if record[CANCELLED_BY] ~= '' then
      record[STATE] = 'cancelled'
    end
  end
  if record[CREATED_MS] == 0 then
    record[CREATED_MS] = now
  end
  if not IS_FINISHED[record[STATE]] then
    record[FINISHED_MS] = 0
  elseif record[FINISHED_MS] == 0 then
    record[FINISHED_MS] = now
  end
  return record, decision, replaced
end

-- Most commands get no reply. An `acquire` gets none if it was granted exactly as requested.
local function needs_reply(record, command, decision)
  if command.type == 'acquire' then
    return decision ~= 'start' or record[ATTEMPT] ~= command.attempt or record[WAITS] ~= command.waits
      or math.max(record[CREATED_MS], record[RESTARTED_MS]) ~= math.max(command.created_ms, command.fresh_replay_ms)
      or record[CRASHES] + record[INTERRUPTIONS] + record[EXCUSED_FAILURES] > 0
  elseif command.type == 'check' or command.type == 'cancel' or command.type == 'discard' then
    return true
  elseif command.type == 'keep' then
    return record and (record[RESULT_BYTES] > 0 or not IS_FINISHED[record[STATE]])
  end
  return record and (record[CANCELLED_BY] ~= '' or record[STATE] == 'cancelled')
end

-- Appends one entry to a stream of a history. A tag is the end of a job's ID (`JobChanges` in core/jobs/record.py), or in
-- the stream of revisions, the creation time of a job that has changed after it had finished.
local function announce(key, tags, max_entries)
  if #tags == 0 then
    return
  end
  -- The history's other service can make the stream unusable, which must not fail the write.
  redis.pcall('XADD', key, 'MAXLEN', '~', max_entries, '*', 'tags', table.concat(tags, ' '))
  redis.call('PEXPIRE', key, CHANGES_TTL_MS)
end

local function append(list, item)
  list[#list + 1] = item
end

-- The changes of one history's indexes and streams, which are written together at the end.
local function new_batch(history, missed_ms)
  return {
    unfinished_count = call_shared('ZCARD', history.unfinished_index),
    missed_ms = missed_ms,
    unfinished = {}, -- cursors
    finished = {},
    reopened = {},
    new_waits = {}, -- entries of the waiting index
    ended_waits = {},
    changed_tags = {},
    outcome_tags = {},
    revised_times = {},
    quota_changes = {},
  }
end

-- These two add a job to its index if there is room. They return the TTL of its record, or nil if that must not be
-- stored.

local function list_finished(history, batch, id, record, is_new)
  local limits = history.limits
  local is_settled = not guards_cancellation(record)
  if is_new and is_settled and record[STATE] == 'cancelled' and get_fill() >= SHRINK_FILL then
    return nil -- the message has gone, and a purge must not need memory
  end
  append(batch.finished, get_cursor(id, record)) -- also if it was finished before: it may have been evicted
  return is_settled and limits.finished_ttl_ms or limits.unfinished_ttl_ms
end

local function list_unfinished(history, batch, id, record, is_new, was_finished)
  local limits = history.limits
  local is_opened = is_new or was_finished
  local cursor = get_cursor(id, record)
  if is_opened then
    append(batch.reopened, cursor) -- also without a record: a dead letter can be replayed after that has expired
  end
  if has_room(history, batch.unfinished_count) or call_shared('ZSCORE', history.unfinished_index, cursor) then
    batch.unfinished_count = batch.unfinished_count + (is_opened and 1 or 0)
    append(batch.unfinished, cursor)
    append(batch.new_waits, get_waiting_entry(history, id, record))
    return limits.unfinished_ttl_ms
  end
  batch.missed_ms = math.max(batch.missed_ms, record[CREATED_MS], record[DUE_MS])
  if record[LEASE_UNTIL_MS] > 0 then -- a running job needs its record, which receives cancellations
    -- Nothing sweeps an unlisted record, so it must expire if its outcome is lost. Each renewal extends it.
    return record[CANCELLED_BY] ~= '' and limits.unfinished_ttl_ms or limits.evicted_ttl_ms
  end
  return not is_new and limits.evicted_ttl_ms or nil -- otherwise a backlog of retries could fill Redis
end

-- Returns whether the writer has fetched a job whose `accept` should have arrived long ago. A replay has a new `accept`.
local function expects_record(command)
  local is_fetched = command.type == 'read' or command.type == 'defer' or command.type == 'acquire'
  return is_fetched and command.created_ms > 0 and command.created_ms < now - ARRIVAL_MS and (command.replays or 0) == 0
end

-- Returns the fields from which a summary derives (store/jobs/summary.py), as one string.
local function pack_summarized(record)
  return cmsgpack.pack({
    record[STATE], record[LABELS], record[PARENT], record[PATH], record[MAJOR], record[ATTEMPT], record[READY_MS],
    record[STARTED_MS], record[FINISHED_MS], record[PAST_ATTEMPTS],
  })
end

-- Applies a command, stores the record, and returns the reply, if any.
local function update_job(history, batch, id, command)
  local job = {id = id, key = history.prefix .. id, prefix = history.prefix, limits = history.limits}
  local value = read_value(job.key)
  local stored = value and decode_record(value) or nil
  local was_unreadable = value and not stored
  if was_unreadable then
    stored = replace_unreadable(history, id, command)
    if not stored then
      return keep_unreadable(history, id, command, value)
    end
  elseif stored and command.type == 'report' then
    uphold_cancellation(stored, command)
  elseif stored and (command.type == 'acquire' or command.type == 'check') then
    local postponed = take_postponed(history, id, stored)
    if postponed then
      update_job(history, batch, id, postponed)
      return update_job(history, batch, id, command)
    end
  end
  local was_finished = stored and IS_FINISHED[stored[STATE]]
  local summarized = was_finished and pack_summarized(stored)
  local had_result = stored and stored[RESULT_UNTIL_MS] > 0
  local old_wait = stored and get_waiting_entry(history, id, stored)
  local old_value = value
  local record, decision, replaced = apply_command(stored, command, job)
  if not stored and decision ~= 'duplicate' and expects_record(command) then
    batch.missed_ms = math.max(batch.missed_ms, now) -- this job's record is missing, so others may be too
  end
  if record then
    local is_finished = IS_FINISHED[record[STATE]]
    local ttl_ms
    if is_finished then
      ttl_ms = list_finished(history, batch, id, record, not stored)
    elseif command.type == 'acquire' and stored and not was_finished then
      ttl_ms = history.limits.unfinished_ttl_ms -- the most common case. If the job is unlisted, a renewal lists it
    else
      ttl_ms = list_unfinished(history, batch, id, record, not stored, was_finished)
    end
    if stored and stored[HAS_OUTPUT] then
      update_output(job, stored, record, command, was_finished, ttl_ms, batch.quota_changes)
    end
    value = cmsgpack.pack(record)
    if ttl_ms then
      redis.call('SET', job.key, value, 'PX', format_int(ttl_ms))
      expire_latest_start(history.prefix, id, record, ttl_ms)
      new_record_count = new_record_count + (stored and 0 or 1)
    end
    if had_result and record[RESULT_UNTIL_MS] == 0 then
      redis.call('DEL', job.key .. RESULT_SUFFIX)
    end
    if is_finished and not was_finished and record[UNIQUE_KEY] ~= '' then
      delete_unique_entry(history, id, record)
    elseif command.waits and record[WAITS] > 0 and record[UNIQUE_KEY] ~= '' and not is_finished then
      renew_unique_entry(history, id, record)
    elseif was_finished and not is_finished then
      exempt_restarted_child(history, id, record)
    end
    append(batch.ended_waits, old_wait)
    if command.type ~= 'keep' then
      local tag = id:sub(-CHANGE_TAG_LENGTH)
      append(batch.changed_tags, tag)
      append(batch.outcome_tags, (is_finished or record[STATE] == 'unknown') and tag or nil)
    end
    -- A replayed job can still be listed as finished after its record has expired.
    if was_unreadable or (not stored and record[REPLAYS] > 0) or (summarized and summarized ~= pack_summarized(record)) then
      append(batch.revised_times, format_int(record[CREATED_MS]))
    end
  elseif command.type == 'discard' and stored and stored[HAS_OUTPUT] and was_finished then -- it is cancelled
    update_output(job, stored, stored, command, was_finished, 0, batch.quota_changes)
  end
  record = record or stored
  if replaced then
    return {id, cmsgpack.pack(replaced), decision}
  elseif needs_reply(record, command, decision) then
    local changes_charge = command.type == 'keep' or command.type == 'discard' -- their writer needs the old one
    return {id, record and (changes_charge and old_value or value) or false, decision or false}
  end
end

-- Applies a `replace` to its job, and marks the predecessor as replaced. Returns the predecessor's reply, if any, or one
-- for the job itself if the unique key's entry is unreadable.
local function replace_job(history, batch, id, replace)
  local entry_key = get_unique_entry_key(history, replace.unique[1])
  local latest_id, latest_series_ms, stored_entry = read_unique_entry(entry_key)
  local series_ms, previous_id, mark_replaced = plan_replacement(history, id, replace, latest_id, latest_series_ms)
  update_job(history, batch, id, replace)
  if stored_entry and not latest_series_ms then
    return {id, stored_entry:sub(1, MARKED_VERSION_BYTES), 'unreadable'}
  end
  local is_listed = #batch.unfinished > 0 -- otherwise the job has already finished, or there is no room for it
  if series_ms and is_listed then
    local entry = format_int(series_ms) .. ' ' .. id
    redis.call('SET', entry_key, entry, 'PX', history.limits.unfinished_ttl_ms)
  end
  return previous_id and update_job(history, batch, previous_id, mark_replaced)
end

local function write_indexes(history, batch)
  remove_from_index(history.unfinished_index, batch.finished)
  remove_from_index(history.finished_index, batch.reopened)
  for index, cursors in pairs({[history.unfinished_index] = batch.unfinished, [history.finished_index] = batch.finished}) do
    if #cursors > 0 then
      add_to_index(index, cursors)
      redis.call('PEXPIRE', index, history.limits.unfinished_ttl_ms) -- the longest TTL of a record in either index
    end
  end
  remove_from_index(history.waiting_index, batch.ended_waits)
  add_to_waiting_index(history, batch.new_waits)
  record_gap(history, 'missed', batch.missed_ms)
end

local function update_history(key_offset, arg_offset)
  local history = open_history(key_offset, arg_offset)
  local commands, missed_ms = unpack(ARGS, arg_offset + 3, arg_offset + 4)
  local batch = new_batch(history, missed_ms)
  local replies = {}
  for id, command in pairs(cmsgpack.unpack(commands)) do
    setmetatable(command, COMMAND_DEFAULTS[command.type])
    if command.type == 'cancelchildren' then
      postpone_child_cancellation(history, id, command)
    else
      local update = command.type == 'replace' and replace_job or update_job
      append(replies, update(history, batch, id, command))
    end
  end
  announce(KEYS[key_offset + 5], batch.changed_tags, MAX_CHANGE_ENTRIES)
  announce(KEYS[key_offset + 6], batch.outcome_tags, MAX_CHANGE_ENTRIES)
  announce(KEYS[key_offset + 7], batch.revised_times, MAX_REVISIONS)
  write_indexes(history, batch)
  local added_count = #batch.finished + #batch.reopened
  if added_count > 0 or get_memory().fill > SHRINK_FILL then
    trim(history, added_count + EXTRA_CLEANUP)
  end
  local unfinished_count = call_shared('ZCARD', history.unfinished_index)
  return {unfinished_count, call_shared('ZCARD', history.finished_index), replies, batch.quota_changes}
end

return function() -- everything above runs only once (library.lua)
  now, new_record_count = now_ms(), 0
  return for_each_item(7, 4, update_history)
end

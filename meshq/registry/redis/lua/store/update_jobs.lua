-- Applies updates to the jobs that one service has sent to another, and evicts the oldest finished jobs.
-- KEYS: the index of unfinished jobs, the index of finished jobs, the hash of gaps (`HistoryGaps` in core/jobs.py).
--   An index is a sorted set of `Job.cursor` values. The key of a record is in the same hash slot. A cursor can outlive
--   its record, whose ID a later job can reuse, so it is valid only if the creation times match.
-- ARGS: key prefix of the records, map of job ID to `JobUpdate`, an empty `JobRecord`, maximum number of indexed jobs,
--   creation time up to which updates were lost (or 0), TTL of an unfinished, a finished and an evicted record.
-- Returns: {number of indexed jobs, a flat list of ID and record for each job that `is_noteworthy`}.
local STATE, INSTANCE, LEASE, CANCELLED_BY, CREATED, FINISHED, LABELS, PATH = 1, 2, 3, 4, 6, 7, 8, 9
local ATTEMPT, DUE, REPLAYS, RECEIVED, HOLDER, SUBMISSION = 5, 12, 16, 17, 18, 19
local IS_ALONE, NEXT_ATTEMPT, CRASHES, RESTARTS, RESUBMITTED = 20, 21, 22, 24, 25
local HAS_CHILDREN, LIMIT, ROOT, PARENT = 27, 28, 29, 30
local SUCCESSOR_GRACE_MS, CLOCK_TOLERANCE_MS, KEY_TTL_MS = 5000, 1000, 86400000
local IS_FINISHED = {succeeded = true, failed = true, cancelled = true}
local CURSOR_TIME_DIGITS, RUN_DIGITS = 13, 16
local ARRAY_HEADER_BYTES = 3 -- in msgpack, for 16 or more fields
local EXTRA_CLEANUP = 100 -- index entries removed per call beyond the number added, so that a lower limit takes effect
local MIN_SCALED_LIMIT = 100
local now = now_ms()

-- Lowers the limit on a small server, and as memory fills up. It is never raised, because it bounds the cost of a scan.
local function scale_limit(limit)
  local headroom = (RECORDS_FILL - get_memory().fill) / (RECORDS_FILL - HISTORY_FILL)
  local scaled = math.floor(limit * math.min(1, get_memory().scale) * math.min(1, headroom))
  return math.max(scaled, math.min(limit, MIN_SCALED_LIMIT))
end

local function is_new_submission(stored, update)
  local digits = stored[STATE] == 'succeeded' and -1 or RUN_DIGITS
  return (update[SUBMISSION] or '') ~= '' and update[SUBMISSION]:sub(1, digits) ~= stored[SUBMISSION]:sub(1, digits)
end

local function is_restart(stored, update)
  local is_idle = not IS_FINISHED[stored[STATE]] and stored[CANCELLED_BY] == '' and stored[LEASE] <= now
  if (stored[STATE] == 'failed' or is_idle) and (update[REPLAYS] or 0) > stored[REPLAYS] then
    return true
  end
  if not IS_FINISHED[stored[STATE]] or not is_new_submission(stored, update) then
    return false
  end
  local elapsed, is_claim = (update[CREATED] or 0) - stored[FINISHED], update[STATE] == 'claim'
  if stored[STATE] == 'failed' then
    return (update[REPLAYS] or 0) > 0 or elapsed >= (is_claim and -CLOCK_TOLERANCE_MS or 0)
  end
  return elapsed >= (stored[STATE] == 'succeeded' and is_claim and 0 or KEY_TTL_MS)
end

local function is_superseded(stored, report)
  if stored[STATE] == 'succeeded' then
    return true
  end
  if stored[STATE] == 'cancelled' then
    return report[STATE] ~= 'cancelled' and report[STATE] ~= 'succeeded'
  end
  if stored[STATE] == 'failed' and (report[HOLDER] or '') ~= '' and not is_restart(stored, report) then
    return true
  end
  if (report[HOLDER] or '') ~= '' and not (stored[LEASE] > 0 and stored[HOLDER] == report[HOLDER])
    and (report[STATE] == 'queued' or stored[LEASE] > now) then
    return true
  end
  if report[INSTANCE] == stored[INSTANCE] or report[STATE] == 'succeeded' or report[STATE] == 'cancelled' then
    return false
  end
  local received = report[RECEIVED] or 0
  local is_earlier = received < stored[RECEIVED] or (received == stored[RECEIVED] and (report[LEASE] or 0) == 0)
  return is_earlier and (stored[LEASE] > now or stored[STATE] == 'failed')
end

local function reopen(old, empty_record)
  local record = {unpack(empty_record)}
  record[CREATED], record[LABELS], record[PATH], record[RESTARTS] = old[CREATED], old[LABELS], old[PATH], old[RESTARTS] + 1
  record[HAS_CHILDREN], record[ROOT], record[PARENT] = old[HAS_CHILDREN], old[ROOT], old[PARENT]
  return record
end

-- Whether `decide_claim` in core/jobs.py returns START for a job that is not being restarted.
local function may_start(stored, claim)
  return not (IS_FINISHED[stored[STATE]] or stored[CANCELLED_BY] ~= ''
    or (stored[LEASE] > now and stored[HOLDER] ~= claim[HOLDER])
    or (claim[ATTEMPT] < stored[NEXT_ATTEMPT] and now < stored[DUE] + SUCCESSOR_GRACE_MS))
end

local function is_noteworthy(record, update)
  return record[CANCELLED_BY] ~= '' or record[STATE] == 'cancelled' or (update[CANCELLED_BY] or '') ~= ''
    or (update[STATE] == 'claim' and (record[HOLDER] ~= update[HOLDER] or record[LEASE] ~= update[LEASE]
      or record[ATTEMPT] ~= update[ATTEMPT] or record[CRASHES] > 0))
end

-- Follows `merge_update` in core/jobs.py, but changes `stored` in place.
local function merge_update(stored, update, empty_record)
  local is_claim = update[STATE] == 'claim'
  if not update[STATE] then
    if (update[CANCELLED_BY] or '') .. (update[LIMIT] or '') == '' or (stored and IS_FINISHED[stored[STATE]]) then
      return nil
    elseif (update[LIMIT] or '') ~= '' and stored and stored[LEASE] == 0 then
      stored[STATE] = 'queued'
    end
  elseif stored and (is_claim or not update[INSTANCE]) and is_restart(stored, update) then
    stored = reopen(stored, empty_record)
  elseif is_claim then
    if stored and not may_start(stored, update) then
      return nil
    end
  elseif stored and not update[INSTANCE] then
    if stored[LEASE] > 0 and is_new_submission(stored, update) then
      stored[RESUBMITTED] = math.max(stored[RESUBMITTED], update[CREATED] or 0)
    end
    stored[LABELS], stored[PATH] = (update[LABELS] or '') ~= '' and update[LABELS] or stored[LABELS],
      (update[PATH] or '') ~= '' and update[PATH] or stored[PATH]
    if stored[PARENT] == '' and update[PARENT] then
      stored[ROOT], stored[PARENT] = update[ROOT], update[PARENT]
    end
    return stored
  elseif stored and is_superseded(stored, update) then
    return nil
  end
  local record = stored or {unpack(empty_record)}
  local created = stored and stored[CREATED] or update[CREATED] or 0
  local min_attempt, cancelled_by = record[NEXT_ATTEMPT], record[CANCELLED_BY]
  if is_claim and record[LEASE] > 0 and record[HOLDER] ~= update[HOLDER] then -- the holder has died
    min_attempt = math.max(min_attempt, record[ATTEMPT] + (record[IS_ALONE] and 1 or 0))
    record[CRASHES] = record[CRASHES] + 1
  end
  for field, value in pairs(update) do
    record[field] = value
  end
  record[CREATED] = created > 0 and created or now
  if is_claim then
    record[STATE], record[ATTEMPT], record[RESUBMITTED] = 'running', math.max(update[ATTEMPT], min_attempt), 0
    record[LIMIT] = ''
  elseif record[STATE] == 'failed' and 0 < record[FINISHED] and record[FINISHED] <= record[RESUBMITTED] then
    record = reopen(record, empty_record)
    record[CANCELLED_BY] = cancelled_by
  end
  if record[CANCELLED_BY] ~= '' and record[LEASE] == 0 and not IS_FINISHED[record[STATE]] then
    record[STATE] = 'cancelled'
  end
  if not IS_FINISHED[record[STATE]] then
    record[FINISHED] = 0
  elseif record[FINISHED] == 0 then
    record[FINISHED] = now
  end
  return record
end

local function add_to_index(index, cursors)
  if #cursors > 0 then
    local scored = {}
    for i, cursor in ipairs(cursors) do
      scored[2 * i - 1], scored[2 * i] = '0', cursor
    end
    redis.call('ZADD', index, unpack(scored))
  end
end

local function remove_from_index(index, cursors)
  if #cursors > 0 then
    redis.call('ZREM', index, unpack(cursors))
  end
end

local function record_gap(key, kind, time_ms, ttl_ms)
  if time_ms > 0 and time_ms > tonumber(redis.call('HGET', key, kind) or 0) then
    redis.call('HSET', key, kind, format_int(time_ms))
    redis.call('PEXPIRE', key, ttl_ms)
  end
end

-- Removes the oldest index entries whose records have expired.
local function remove_expired(index, prefix, max_count)
  for _ = 1, max_count do
    local cursor = redis.call('ZRANGE', index, 0, 0)[1]
    if not cursor or redis.call('EXISTS', prefix .. cursor:sub(CURSOR_TIME_DIGITS + 1)) == 1 then
      return
    end
    redis.call('ZREM', index, cursor)
  end
end

return for_each_item(3, 8, function(key_offset, arg_offset)
  local unfinished_index, finished_index, gaps = unpack(KEYS, key_offset + 1, key_offset + 3)
  local prefix, updates, empty_record, limit, missed_ms, unfinished_ttl, finished_ttl, evicted_ttl =
    unpack(ARGS, arg_offset + 1, arg_offset + 8)
  -- Redis converts a number argument to a string on every call, which is slow.
  unfinished_ttl, finished_ttl, evicted_ttl = format_int(unfinished_ttl), format_int(finished_ttl), format_int(evicted_ttl)
  local added, finished, opened, noteworthy = {}, {}, {}, {}
  local written_indexes = {}
  local room -- read on demand: a job waits for its claim, which does not need it, and INFO is slow
  local function has_room()
    room = room or scale_limit(limit) - redis.call('ZCARD', unfinished_index)
    return #added < room
  end

  for id, update in pairs(updates) do
    local key = prefix .. id
    local value = redis.call('GET', key)
    local stored = value and cmsgpack.unpack(value)
    local was_finished = stored and IS_FINISHED[stored[STATE]]
    local record = merge_update(stored, update, empty_record)
    if record then
      local is_finished, must_store = IS_FINISHED[record[STATE]], true
      if is_finished then -- also if it was finished before: it may have been evicted, and gets a new TTL
        finished[#finished + 1] = string.format('%013d', record[CREATED]) .. id
      elseif was_finished or not stored then
        local cursor = string.format('%013d', record[CREATED]) .. id
        opened[#opened + 1] = cursor -- also without a record: a dead letter can be replayed after that has expired
        if has_room() then
          added[#added + 1] = cursor
        else -- a job that an instance holds needs its record, which receives cancellations
          missed_ms, must_store = math.max(missed_ms, record[CREATED]), stored or record[LEASE] > 0
        end
      end
      if must_store then
        value = cmsgpack.pack(record)
        written_indexes[is_finished and finished_index or unfinished_index] = true
        -- A cancellation must last until the message is delivered.
        redis.call('SET', key, value, 'PX', is_finished and record[CANCELLED_BY] == '' and finished_ttl or unfinished_ttl)
        -- A released job outside the index counts against no limit, so a backlog of retries could fill Redis.
        if stored and not (is_finished or was_finished) and record[LEASE] == 0 and not has_room()
          and not redis.call('ZSCORE', unfinished_index, string.format('%013d', record[CREATED]) .. id) then
          redis.call('PEXPIRE', key, evicted_ttl)
        end
      end
    end
    record = record or stored
    if record and is_noteworthy(record, update) then
      noteworthy[#noteworthy + 1] = id
      noteworthy[#noteworthy + 1] = value
    end
  end

  remove_from_index(unfinished_index, finished)
  remove_from_index(finished_index, opened)
  add_to_index(unfinished_index, added)
  add_to_index(finished_index, finished)
  for index in pairs(written_indexes) do
    redis.call('PEXPIRE', index, unfinished_ttl) -- the longest TTL of a record in either index
  end
  record_gap(gaps, 'missed', missed_ms, finished_ttl)
  local max_removals = #added + #finished + EXTRA_CLEANUP
  if #finished > 0 then
    remove_expired(unfinished_index, prefix, max_removals)
    remove_expired(finished_index, prefix, max_removals)
  end

  local size = redis.call('ZCARD', unfinished_index) + redis.call('ZCARD', finished_index)
  if #added + #finished == 0 then
    return {size, noteworthy}
  end
  limit = scale_limit(limit)
  local evicted = size > limit and redis.call('ZRANGE', finished_index, 0, math.min(size - limit, max_removals) - 1) or {}
  for _, cursor in ipairs(evicted) do
    local key = prefix .. cursor:sub(CURSOR_TIME_DIGITS + 1)
    local value = redis.call('GET', key)
    if value then
      local _, _, _, _, cancelled_by, _, created = cmsgpack.unpack_limit(value, CREATED, ARRAY_HEADER_BYTES)
      -- The record stays for a moment, so that a late cancellation still fails.
      if cancelled_by == '' and created == tonumber(cursor:sub(1, CURSOR_TIME_DIGITS)) then
        redis.call('PEXPIRE', key, evicted_ttl, 'LT')
      end
    end
  end
  if #evicted > 0 then
    remove_from_index(finished_index, evicted)
    record_gap(gaps, 'evicted', tonumber(evicted[#evicted]:sub(1, CURSOR_TIME_DIGITS)), finished_ttl)
  end
  return {size - #evicted, noteworthy}
end)

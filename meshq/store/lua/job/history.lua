-- The history of the jobs that one service has sent to another: its indexes, and which records it has room for.
--
-- An index is a sorted set of `ListedJob.cursor` values. A cursor can outlive its record, whose ID a later job can
-- reuse, so it is valid only if the creation times match.
local CURSOR_TIME_FORMAT = '%0' .. CURSOR_TIME_DIGITS .. 'd'
local WAITING_ENTRY_FORMAT = '%s %d:' .. CURSOR_TIME_FORMAT
local MIN_LISTED_JOBS = 100
local MAX_KEPT_STATUSES = 10000 -- per history and retention time, on a server of the default size: about 1% of it
local RECORD_BYTES = 550 -- approximately what Redis needs for a record, its key and its index entry
local new_record_count = 0 -- in this call, which get_memory() does not reflect

-- KEYS: the index of unfinished jobs, the index of finished jobs, the hash of gaps (`HistoryGaps` in core/jobs/record.py), the
--   waiting index (see count_waiting_jobs.lua). The keys of the records are in the same hash slot.
-- ARGS: key prefix of the records, encoded `_HistoryLimits` of store/jobs/records.py.
local function open_history(key_offset, arg_offset)
  return {
    unfinished_index = KEYS[key_offset + 1],
    finished_index = KEYS[key_offset + 2],
    gaps = KEYS[key_offset + 3],
    waiting_index = KEYS[key_offset + 4],
    prefix = ARGS[arg_offset + 1],
    limits = cmsgpack.unpack(ARGS[arg_offset + 2]),
  }
end

local function get_cursor(id, record)
  return string.format(CURSOR_TIME_FORMAT, record[CREATED_MS]) .. id
end

local function add_to_index(index, members)
  if #members > 0 then
    local scored = {}
    for i, member in ipairs(members) do
      scored[2 * i - 1], scored[2 * i] = '0', member
    end
    call_shared('ZADD', index, unpack(scored))
  end
end

local function remove_from_index(index, members)
  if #members > 0 then
    call_shared('ZREM', index, unpack(members))
  end
end

-- Returns a job's entry in the waiting index, or nil. Follows `is_limited` and `is_delayed` in core/jobs/record.py.
local function get_waiting_entry(history, id, record)
  local state = record[STATE]
  if record[LIMIT] ~= '' and record[CANCELLED_BY] == '' and not IS_FINISHED[state] then
    local renewed_ms = record[WAITS] > 0 and record[ACQUIRED_MS] or record[CREATED_MS] -- waits can outlast the TTL
    local expires_ms = renewed_ms + history.limits.unfinished_ttl_ms
    return string.format(WAITING_ENTRY_FORMAT, 'limited', record[MAJOR], expires_ms) .. id
  elseif state == 'scheduled' or state == 'retrying' then
    return string.format(WAITING_ENTRY_FORMAT, 'delayed', record[MAJOR], record[DUE_MS]) .. id
  end
end

-- Also removes the entries that expired records have left in the same groups.
local function add_to_waiting_index(history, entries)
  local ttl_ms = history.limits.unfinished_ttl_ms
  local groups = {}
  for _, entry in ipairs(entries) do
    groups[entry:match('^.-:')] = true
  end
  add_to_index(history.waiting_index, entries)
  for group in pairs(groups) do
    local oldest = string.format(CURSOR_TIME_FORMAT, now - ttl_ms)
    call_shared('ZREMRANGEBYLEX', history.waiting_index, '[' .. group, '(' .. group .. oldest)
    redis.call('PEXPIRE', history.waiting_index, ttl_ms)
  end
end

local function get_gap(history, kind)
  return parse_count(call_shared('HGET', history.gaps, kind)) or 0
end

local function record_gap(history, kind, time_ms)
  if time_ms > 0 and time_ms > get_gap(history, kind) then
    redis.call('HSET', history.gaps, kind, format_int(time_ms))
    redis.call('PEXPIRE', history.gaps, history.limits.unfinished_ttl_ms)
  end
end

local function get_fill()
  local server = get_memory()
  return server.fill > 0 and server.fill + new_record_count * RECORD_BYTES / (server.scale * DEFAULT_MAXMEMORY) or 0
end

-- Whether a history with `count` unfinished jobs can list another. Finished jobs do not count, because they are evicted
-- first. A backlog of the default size has the most room, so that a huge one cannot hide other services' jobs.
local function has_room(history, count)
  local scale = get_memory().scale
  if count < history.limits.backlog_jobs * scale then
    return get_fill() < BACKLOG_FILL
  end
  return count < history.limits.max_unfinished_jobs * scale and get_fill() < HISTORY_FILL
end

-- Removes the oldest index entries whose records have expired.
local function remove_expired(history, index, max_count)
  for _ = 1, max_count do
    local cursor = call_shared('ZRANGE', index, 0, 0)[1]
    if not cursor or redis.call('EXISTS', history.prefix .. cursor:sub(CURSOR_TIME_DIGITS + 1)) == 1 then
      return
    end
    call_shared('ZREM', index, cursor)
  end
end

-- Returns the time until `time_ms`, from 0 to `max_ms`. The time may be forged.
local function get_remaining_ms(time_ms, max_ms)
  return time_ms > now and math.min(time_ms - now, max_ms) or 0
end

-- Returns whether an evicted job without a stored result, such as a cancelled one, may keep its status for `ttl_ms`.
--
-- Such a record counts against no quota. A purge of a million jobs could otherwise fill Redis with their records.
local function reserve_status(history, ttl_ms)
  if ttl_ms == 0 or uses_less_than(SHRINK_FILL) then
    return true
  end
  local key = history.prefix .. 'statuses'
  local count = parse_count(call_shared('HGET', key, 'count')) or 0
  if get_fill() >= GUARANTEED_SHARE_FILL or count >= MAX_KEPT_STATUSES * get_memory().scale then
    return false
  end
  redis.call('HSET', key, 'count', format_int(count + 1))
  if count == 0 then
    redis.call('PEXPIRE', key, format_int(ttl_ms))
  end
  return true
end

-- Lets the record and the result of a job that is no longer listed expire as early as their guarantees allow.
local function evict(history, cursor)
  local limits = history.limits
  local id = cursor:sub(CURSOR_TIME_DIGITS + 1)
  local key = history.prefix .. id
  local value = read_value(key)
  local record = value and decode_record(value)
  if not record or guards_cancellation(record) or record[CREATED_MS] ~= tonumber(cursor:sub(1, CURSOR_TIME_DIGITS)) then
    return
  end
  local settled_ms = math.max(record[FINISHED_MS], record[ACQUIRED_MS])
  local ttl_ms = get_remaining_ms(settled_ms + limits.evicted_ttl_ms, limits.evicted_ttl_ms)
  local result_ttl_ms = get_remaining_ms(record[RESULT_UNTIL_MS], limits.finished_ttl_ms)
  local has_result = redis.call('PEXPIRE', key .. RESULT_SUFFIX, format_int(result_ttl_ms)) == 1
  local has_output = record[HAS_OUTPUT] and redis.call('PEXPIRE', key .. OUTPUT_SUFFIX, format_int(result_ttl_ms)) == 1
  if has_result or has_output or reserve_status(history, result_ttl_ms) then
    ttl_ms = math.max(ttl_ms, result_ttl_ms)
  end
  redis.call('PEXPIRE', key, format_int(ttl_ms))
  expire_latest_start(history.prefix, id, record, ttl_ms)
end

local function count_older(history, age_ms)
  local cutoff = string.format(CURSOR_TIME_FORMAT, math.max(0, now - age_ms) + 1)
  return call_shared('ZLEXCOUNT', history.finished_index, '-', '(' .. cutoff)
end

-- Returns how many of the oldest finished jobs must go.
--
-- As memory fills up, their maximum age falls to 0. It is the same in all histories, so the mesh's oldest jobs go first.
-- The maximum number is lower on a small server, but never higher on a large one, because it bounds the cost of a scan.
local function count_excess(history)
  local limits = history.limits
  local server = get_memory()
  local count = call_shared('ZCARD', history.finished_index)
  local scaled_limit = math.floor(limits.max_finished_jobs * math.min(1, server.scale))
  local excess = count - math.max(scaled_limit, math.min(limits.max_finished_jobs, MIN_LISTED_JOBS))
  local headroom = (HISTORY_FILL - server.fill) / (HISTORY_FILL - SHRINK_FILL)
  if headroom >= 1 then
    return excess
  end
  local max_age_ms = math.floor(limits.finished_ttl_ms * math.max(0, headroom))
  -- The newest jobs stay while their results are guaranteed, so that operators still see what is happening.
  local too_old = math.min(count_older(history, max_age_ms), count - MIN_LISTED_JOBS)
  return math.max(excess, too_old, count_older(history, math.max(max_age_ms, limits.result_ttl_ms)))
end

-- Evicts up to `max_count` finished jobs for which there is no room, and returns their number.
local function trim(history, max_count)
  remove_expired(history, history.unfinished_index, max_count)
  remove_expired(history, history.finished_index, max_count)
  local count = math.min(count_excess(history), max_count)
  if count <= 0 then
    return 0
  end
  local cursors = call_shared('ZRANGE', history.finished_index, 0, count - 1)
  for _, cursor in ipairs(cursors) do
    evict(history, cursor)
  end
  remove_from_index(history.finished_index, cursors)
  record_gap(history, 'evicted', parse_count(cursors[#cursors]:sub(1, CURSOR_TIME_DIGITS)) or 0)
  return count
end


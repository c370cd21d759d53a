-- A job's record (docs/internals/job-record.md). The files in this directory are parts of update_jobs.lua and
-- trim_jobs.lua, in the order that redis/store_prelude.py lists. That module also provides the field indexes and `new_record`.
local now = now_ms()

-- One function for each command of core/jobs/updates.py: `apply[type](stored, command, job)`. `stored` is the job's record
-- or nil, and `job` is {id, key, prefix, limits}. It returns the new record, which may be `stored` changed in place, or nil if the
-- command does not apply. Further values are those of `decide_start`.
local apply = {}

-- Whether Redis is known to use less than this fraction of maxmemory, or of the default. Unlike `fill`, that also has a
-- meaning on a server that does not fill up.
local function uses_less_than(fraction)
  local server = get_memory()
  return server.is_known and server.used_bytes < fraction * server.scale * DEFAULT_MAXMEMORY
end

-- Returns the record for a command's message. That of a retry or a replay has lost the job's earlier attempts.
local function create_record(command)
  local record = new_record()
  record[CREATED_MS] = command.created_ms
  record[RESTARTED_MS] = command.fresh_replay_ms or 0
  record[FRESH_REPLAY_MS] = command.fresh_replay_ms or 0
  if command.replays > 0 or (command.attempt or 1) > 1 then
    record[PAST_ATTEMPTS] = ';' -- see `add_past_attempt`
    record[READY_MS] = now
  end
  return record
end

-- Adds an entry to the past attempts, which core/jobs/timeline.py reads. `outcome` is one of its `AttemptOutcome`s.
-- A leading ';' shows that the oldest entries have been dropped.
local function add_past_attempt(record, number, started_ms, ended_ms, outcome, status)
  local ready_ms = record[READY_MS] > 0 and record[READY_MS] or record[CREATED_MS]
  local fields = {
    format_int(started_ms),
    format_int(number),
    format_int(math.max(0, started_ms - ready_ms)),
    format_int(math.max(0, ended_ms - started_ms)),
    outcome,
    format_int(status),
    record[CHILD_WAITS],
  }
  local attempts = record[PAST_ATTEMPTS] .. table.concat(fields, ' ') .. ';'
  if #attempts > MAX_PAST_ATTEMPTS_BYTES then
    attempts = attempts:sub((attempts:find(';', -MAX_PAST_ATTEMPTS_BYTES, true)))
  end
  record[PAST_ATTEMPTS] = attempts
  record[CHILD_WAITS] = ''
  record[READY_MS] = ended_ms
end

-- Moves the latest attempt to the past ones. Returns false if there is none, or if it is among them already.
local function end_attempt(record, ended_ms, outcome, status)
  local started_ms = record[STARTED_MS]
  if record[ATTEMPT] == 0 or started_ms == 0 or record[PAST_ATTEMPTS]:find(format_int(started_ms) .. ' ', 1, true) then
    return false
  end
  add_past_attempt(record, math.max(1, record[ATTEMPT] - record[WAITS]), started_ms, ended_ms, outcome, status)
  return true
end

-- Ends the attempt of a holder that has not reported its end. It was alive at its last renewal.
local function end_abandoned_attempt(record)
  end_attempt(record, record[LEASE_UNTIL_MS] - JOB_LEASE_MS, record[IS_INTERRUPTED] and 'interrupted' or 'lost', 0)
end

-- Returns the record with which a finished job starts again, because of a command's message.
local function reopen(old, command)
  if IS_FINISHED[old[STATE]] and not end_attempt(old, old[FINISHED_MS], old[STATE], old[STATUS]) then
    add_past_attempt(old, 0, old[FINISHED_MS], old[FINISHED_MS], old[STATE], 0) -- it has ended without an attempt
  end
  local record = new_record()
  local kept_fields = {
    CREATED_MS, LABELS, PATH, QUERY, SCHEDULE, HAS_CHILDREN, ROOT, PARENT, PAST_ATTEMPTS, UNIQUE_KEY, UNIQUE_ORDER,
  }
  for _, field in ipairs(kept_fields) do
    record[field] = old[field]
  end
  record[READY_MS] = now
  record[FRESH_REPLAY_MS] = command.fresh_replay_ms or 0
  record[RESTARTED_MS] = math.max(old[RESTARTED_MS], command.replays > 0 and command.fresh_replay_ms or command.created_ms)
  return record
end

-- Each submission has its own message, which can have a longer delay than the others.
local function note_submission(record, command)
  if record[SUBMISSION] ~= '' and command.submission ~= '' and command.submission ~= record[SUBMISSION] then
    record[HAS_DUPLICATES] = true
  end
end

-- Whether a cancelled job may still have a message in the broker. Without its record, that message would run.
local function guards_cancellation(record)
  return record[CANCELLED_BY] ~= '' or (record[STATE] == 'cancelled' and record[HAS_DUPLICATES])
end

local function get_latest_start_key(prefix, record)
  return prefix .. 'unique:' .. record[UNIQUE_KEY] .. ':started'
end

-- Lets a unique key's latest start (unique_order.lua) expire with the record that it names.
local function expire_latest_start(prefix, id, record, ttl_ms)
  if record[UNIQUE_KEY] ~= '' and call_shared('GET', get_latest_start_key(prefix, record)) == id then
    redis.call('PEXPIRE', get_latest_start_key(prefix, record), format_int(ttl_ms))
  end
end

local function set_holder(record, command)
  note_submission(record, command)
  record[PATH] = command.path ~= '' and command.path or record[PATH]
  record[SUBMISSION] = command.submission
  record[REPLAYS] = command.replays
  record[MAJOR] = command.major
  record[LIMIT] = ''
  record[RESULT_BYTES] = 0
  record[INSTANCE] = command.instance
  record[VERSION] = command.version ~= '' and command.version or record[VERSION]
  record[HOLDER] = command.holder
  record[ACQUIRED_MS] = command.acquired_ms
  record[LEASE_UNTIL_MS] = command.lease_until_ms
  record[IS_ALONE] = command.is_alone
end


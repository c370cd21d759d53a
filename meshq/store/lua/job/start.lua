-- Decides whether a message may start its job (docs/internals/job-record.md#the-start-decision).
--
-- One job can have several messages: a publisher repeats one after a lost confirm, the broker redelivers one after a
-- lost connection, and a caller can submit the job again. Running them all would repeat the work. But dropping the
-- second while the first is running would lose the job if that one is lost. So a message is dropped only once its job
-- has ended:
--
--   message A   'start'       the sidecar takes the record's lease, which makes it the job's holder
--   message B   'elsewhere'   B is delayed, and asks again
--   message A                 the job succeeds
--   message B   'finished'    B is dropped
--
-- A submission is one request to run the job. Those with the same idempotency key share the record.

-- Whether the caller has asked for the job again. A retried parent that sends the same child again has not, however
-- late that is: its submissions start with the same RUN_DIGITS. Follows `is_same_run` in core/jobs/record.py.
local function is_new_submission(stored, command)
  return command.submission ~= '' and command.submission:sub(1, RUN_DIGITS) ~= stored[SUBMISSION]:sub(1, RUN_DIGITS)
end

-- Whether the command's message starts the job over: a dead letter's replay, or a new submission after the job's end.
local function is_restart(stored, command)
  -- A dead letter can be replayed before its failure is recorded.
  local is_idle = not IS_FINISHED[stored[STATE]] and stored[CANCELLED_BY] == '' and stored[LEASE_UNTIL_MS] <= now
  if (stored[STATE] == 'failed' or is_idle) and command.replays > stored[REPLAYS] then
    return true
  end
  if not IS_FINISHED[stored[STATE]] or not is_new_submission(stored, command) then
    return false
  end
  local elapsed_ms = command.created_ms - stored[FINISHED_MS]
  if stored[STATE] == 'failed' then
    -- A client can see the failure and submit again at once. If its clock lags, that submission seems older than the
    -- failure, and its message would be dropped.
    local asks_to_start = command.type == 'acquire' or command.type == 'check'
    local tolerance_ms = asks_to_start and CLOCK_TOLERANCE_MS or 0
    return command.replays > 0 or elapsed_ms >= -tolerance_ms
  end
  return elapsed_ms >= KEY_TTL_MS -- after a success or a cancellation, submissions are duplicates until the key expires
end

-- Whether a message is a leftover of an attempt that has already ended. It would skip the backoff and lacks the app's
-- retry state, so it may start only if the retry's own message is overdue.
local function awaits_retry(stored, attempt)
  return attempt < stored[NEXT_ATTEMPT] and now < stored[DUE_MS] + SUCCESSOR_GRACE_MS
end

-- Whether a unique job has a successor, and has had its attempt. Another one could overwrite the successor's work.
local function is_outdated(record)
  return record[REPLACED_BY] ~= '' and record[ATTEMPT] > 0 and record[LIMIT] ~= WAITS_TO_FINISH
end

local function decide_by_record(stored, command)
  if not stored or is_restart(stored, command) then
    return 'start'
  elseif stored[STATE] == 'succeeded' or stored[STATE] == 'failed' then
    return 'finished'
  elseif command.waits > 0 and command.submission ~= stored[SUBMISSION] and command.created_ms < stored[RESTARTED_MS] then
    return 'finished' -- the delayed message of a wait from before the job's restart
  elseif stored[LEASE_UNTIL_MS] > now and stored[HOLDER] ~= command.holder then
    return 'elsewhere'
  elseif stored[CANCELLED_BY] ~= '' or stored[STATE] == 'cancelled' then
    return 'cancelled'
  elseif is_outdated(stored) and stored[LEASE_UNTIL_MS] <= now then -- its holder has died
    return 'cancelled'
  elseif awaits_retry(stored, command.attempt) then
    return 'elsewhere'
  elseif (stored[LIMIT] == WAITS_TO_FINISH or stored[WAITS] > 0) and command.submission ~= stored[SUBMISSION] then
    return 'elsewhere' -- the other submission's message has the job's result or its values
  end
  return 'start'
end

-- Returns a `StartDecision` of core/jobs/updates.py, and for 'replaced' the record to reply with.
local function decide_start(stored, command, job)
  local decision = decide_by_record(stored, command)
  if decision ~= 'start' or (stored and (stored[LEASE_UNTIL_MS] > now or stored[LIMIT] == WAITS_TO_FINISH)) then
    return decision -- other jobs cannot stop an attempt that has begun
  elseif is_duplicate(command, job) then
    return 'duplicate'
  end
  local replaced = find_replacement(stored, command, job)
  return replaced and 'replaced' or 'start', replaced
end

function apply.check(stored, check, job)
  return nil, decide_start(stored, check, job)
end


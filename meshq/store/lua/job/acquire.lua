-- `acquire`: takes the lease for an attempt, if start.lua allows it. A process that dies reports nothing, so this is
-- also where its expired lease is counted as a crash or an interruption.
function apply.acquire(stored, command, job)
  local decision, replaced = decide_start(stored, command, job)
  if decision ~= 'start' then
    return nil, decision, replaced
  elseif not command.may_take_over and stored and stored[LEASE_UNTIL_MS] > 0 and stored[HOLDER] ~= command.holder then
    return nil, 'elsewhere'
  elseif get_memory().fill > START_FILL then
    return nil, 'full'
  end
  local record = stored or create_record(command)
  if stored and is_restart(stored, command) then
    record = reopen(stored, command)
  end
  if record[LEASE_UNTIL_MS] > 0 and record[HOLDER] ~= command.holder then
    end_abandoned_attempt(record)
  end
  local attempt = math.max(command.attempt, record[NEXT_ATTEMPT])
  if record[CRASHES] > 0 then -- a requeued message does not know of the attempts that they have cost
    attempt = math.max(attempt, record[ATTEMPT])
  end
  if record[IS_INTERRUPTED] then -- also if the holder was killed at the end of its grace period
    record[INTERRUPTIONS] = record[INTERRUPTIONS] + 1
    record[IS_INTERRUPTED] = false
  elseif record[LEASE_UNTIL_MS] > 0 and record[HOLDER] ~= command.holder then -- the holder has died
    record[CRASHES] = record[CRASHES] + 1
    -- The crash costs an attempt only if no other message can have caused it.
    attempt = math.max(attempt, record[IS_ALONE] and record[ATTEMPT] + 1 or record[ATTEMPT])
  end
  set_holder(record, command)
  record[STATE] = 'running'
  record[ATTEMPT] = attempt
  record[WAITS] = math.max(record[WAITS], command.waits)
  record[READY_MS] = math.max(record[READY_MS], command.due_ms)
  record[STARTED_MS] = command.acquired_ms
  record[PROGRESS_PERCENT] = NO_PERCENT
  record[PROGRESS_MESSAGE] = ''
  record[CHILD_WAITS] = ''
  record[DUE_MS] = 0
  record[REASON] = ''
  record[RESUBMITTED_MS] = 0
  set_uniqueness(record, command)
  note_unique_start(record, job)
  note_keyed_submission(command, job)
  return record, 'start'
end


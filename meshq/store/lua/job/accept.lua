-- `accept`: the caller has sent the job, or an operator has replayed it. It can arrive even after the job's end.

-- Whether a succeeded job must be reopened to get its expired result back. If a request-reply call or an older release
-- has completed its idempotency key, the key has its own copy of the response. The new submission's message then
-- finds that copy, and stores it as the result without running the app.
local function may_have_stored_response(stored, accept, job)
  local is_in_time = stored[RESULT_UNTIL_MS] <= accept.created_ms and accept.created_ms < stored[FINISHED_MS] + KEY_TTL_MS
  local is_repeated = accept.submission ~= '' and accept.submission ~= stored[SUBMISSION] and accept.due_ms == 0
  return is_in_time and is_repeated and lacks_result(stored, job) and not is_duplicate(accept, job)
end

function apply.accept(stored, accept, job)
  local record = stored
  local may_set_parent = true
  if not stored or is_restart(stored, accept) or may_have_stored_response(stored, accept, job) then
    record = stored and reopen(stored, accept) or create_record(accept)
    record[STATE] = accept.due_ms > 0 and 'scheduled' or 'queued'
    record[DUE_MS] = accept.due_ms
    record[READY_MS] = math.max(record[READY_MS], accept.due_ms)
    record[SUBMISSION] = accept.submission
    record[REPLAYS] = accept.replays
  else -- an instance was faster than the caller, or the job was submitted again
    if stored[LEASE_UNTIL_MS] > 0 and is_new_submission(stored, accept) then
      record[RESUBMITTED_MS] = math.max(stored[RESUBMITTED_MS], accept.created_ms)
    end
    note_submission(record, accept)
    may_set_parent = stored[PARENT] == ''
  end
  if record[MAJOR] == NO_MAJOR then
    record[MAJOR] = accept.major
  end
  if accept.parent ~= '' and may_set_parent then
    record[ROOT] = accept.root
    record[PARENT] = accept.parent
  end
  record[IS_UNVERSIONED] = accept.is_unversioned
  record[LABELS] = accept.labels ~= '' and accept.labels or record[LABELS]
  record[PATH] = accept.path ~= '' and accept.path or record[PATH]
  record[QUERY] = accept.query ~= '' and accept.query or record[QUERY]
  record[SCHEDULE] = accept.schedule ~= '' and accept.schedule or record[SCHEDULE]
  set_uniqueness(record, accept)
  note_keyed_submission(accept, job)
  return record
end


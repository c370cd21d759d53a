-- `report`: the process with the lease (the holder) renews it, gives it up, or records the job's outcome.
--
-- Reports can arrive late. Instance A loses its connection, B takes the job over and succeeds, and then A's "running"
-- arrives. Applying that would reopen a finished job, so `is_superseded` comes first.

-- Whether a report must be ignored, because the record has a final outcome or another holder.
local function is_superseded(stored, report)
  local is_final = report.state == 'succeeded' or report.state == 'cancelled'
  local is_leased = stored[LEASE_UNTIL_MS] > now
  if stored[STATE] == 'succeeded' then
    return true -- the report is about a duplicate delivery
  elseif stored[STATE] == 'cancelled' then
    return not is_final
  end
  if report.state == 'cancelled' and stored[STATE] == 'failed' and not is_restart(stored, report) then
    return true -- a purge has removed a leftover copy of the message
  end
  if report.state == 'cancelled' and stored[LEASE_UNTIL_MS] > 0 and report.submission ~= stored[SUBMISSION] then
    return true -- a purge has removed the message of a duplicate submission, and the running one remains
  end
  if not report.overrides_lease then
    if stored[STATE] == 'failed' and not is_restart(stored, report) then
      return true -- the report is late, and the message that it is about may have been dropped already
    end
    local is_holder = stored[LEASE_UNTIL_MS] > 0 and stored[HOLDER] == report.holder
    if not is_holder and (is_leased or report.state == 'queued') then
      return true -- only its holder may renew a valid lease, or return a job to its queue
    end
  end
  if is_final or report.instance == stored[INSTANCE] then
    return false
  end
  -- The previous holder can report after the next one: its write was delayed, or it has lost its broker connection.
  local is_earlier = report.acquired_ms < stored[ACQUIRED_MS]
  if report.acquired_ms == stored[ACQUIRED_MS] then
    is_earlier = report.lease_until_ms == 0 -- in a tie, the instance that has given up the lease counts as previous
  end
  return is_earlier and (is_leased or stored[STATE] == 'failed')
end

-- The `AttemptOutcome` of an attempt after which the job continues. `record` does not have the report's values yet.
local function get_outcome(record, report)
  if report.is_interrupted then
    return 'interrupted'
  elseif report.limit ~= '' then -- only its result has to wait
    return 'succeeded'
  elseif report.state ~= 'retrying' or not report.status then
    return 'requeued'
  end
  return (report.deferrals or 0) > record[DEFERRALS] and 'deferred' or 'retried'
end

function apply.report(stored, report, job)
  if stored and report.state == 'succeeded' and lacks_result(stored, job) then -- a duplicate has overtaken its `accept`
    set_result(stored, report, job)
    stored[REASON] = report.reason
    return stored
  end
  if stored and is_superseded(stored, report) then
    return nil
  end
  local record = stored or create_record(report)
  local ends_attempt = report.attempt and (report.state == 'retrying' or report.state == 'queued')
  local outcome = ends_attempt and get_outcome(record, report)
  set_holder(record, report)
  record[STATE] = report.state
  record[IS_INTERRUPTED] = report.is_interrupted
  record[DUE_MS] = report.due_ms
  record[LIMIT] = report.limit
  record[RESULT_BYTES] = report.result_bytes
  record[REASON] = report.reason
  record[ERROR] = report.error
  record[HAS_CHILDREN] = record[HAS_CHILDREN] or report.has_children
  record[STATUS] = report.status or record[STATUS]
  record[CAUSE] = report.cause or record[CAUSE]
  record[FINISHED_MS] = report.finished_ms or record[FINISHED_MS]
  record[NEXT_ATTEMPT] = report.next_attempt or record[NEXT_ATTEMPT]
  record[DEFERRALS] = report.deferrals or record[DEFERRALS]
  record[EXCUSED_FAILURES] = report.excused_failures or record[EXCUSED_FAILURES]
  record[REPLACED_BY] = report.replaced_by ~= '' and report.replaced_by or record[REPLACED_BY]
  record[INTERRUPTIONS] = report.has_advanced and 0 or record[INTERRUPTIONS]
  if report.attempt then
    record[ATTEMPT] = report.attempt
    record[STARTED_MS] = report.acquired_ms
    record[PROGRESS_PERCENT] = report.progress_percent
    record[PROGRESS_MESSAGE] = report.progress_message
    record[CHILD_WAITS] = report.child_waits
  end
  if ends_attempt then
    end_attempt(record, report.finished_ms or now, outcome, report.status or 0)
    record[READY_MS] = math.max(record[READY_MS], report.due_ms)
  end
  if report.waits then
    record[WAITS] = report.waits
    record[ATTEMPT] = report.next_attempt -- so that its number stays the same
    record[CRASHES], record[INTERRUPTIONS] = 0, 0
    record[WAITING_SINCE_MS], record[WAITING_UNTIL_MS] = report.waiting_since_ms, report.waiting_until_ms
  end
  -- The job can be submitted again between its failure and this report, and that message will restart it.
  -- A cancellation must also cover a slightly earlier submission, whose `acquire` would restart the job.
  local tolerance_ms = record[CANCELLED_BY] ~= '' and record[RESUBMITTED_MS] > 0 and CLOCK_TOLERANCE_MS or 0
  local is_resubmitted_since_end = 0 < record[FINISHED_MS]
    and record[FINISHED_MS] <= record[RESUBMITTED_MS] + tolerance_ms
  if report.state == 'failed' and is_resubmitted_since_end then
    local reopened = reopen(record, {replays = 0, created_ms = record[RESUBMITTED_MS]})
    reopened[CANCELLED_BY] = record[CANCELLED_BY]
    return reopened
  end
  if report.state == 'cancelled' and record[ENDED_BY] == '' then
    record[ENDED_BY] = record[CANCELLED_BY] ~= '' and record[CANCELLED_BY] or report.ended_by
  end
  if IS_FINISHED[report.state] then
    record[CANCELLED_BY] = ''
    record[HOLDER] = ''
    record[IS_ALONE] = false
    set_result(record, report, job)
  end
  if report.state == 'succeeded' and report.credentials_hash ~= '' then
    note_keyed_success(record, report, job)
  elseif report.state == 'cancelled' then
    record[ACQUIRED_MS] = now -- the cancellation may be old, but its message is only now being acknowledged (see `evict`)
  end
  return record
end


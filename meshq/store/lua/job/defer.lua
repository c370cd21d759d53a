-- `defer`: records which limit a job waits for. It also recreates the record if Redis has lost it.
function apply.defer(stored, defer)
  local record = stored
  if not stored then
    record = create_record(defer)
    record[SUBMISSION] = defer.submission
    record[REPLAYS] = defer.replays
    record[ATTEMPT] = defer.attempt - 1
  end
  local is_copy = record[LEASE_UNTIL_MS] > now or awaits_retry(record, defer.attempt)
  local is_unchanged = record[LIMIT] == defer.limit and record[DUE_MS] == defer.due_ms and record[MAJOR] == defer.major
  if IS_FINISHED[record[STATE]] or is_copy or is_unchanged then
    return nil
  end
  if record[LEASE_UNTIL_MS] == 0 then -- otherwise the next `acquire` counts the crash
    record[STATE] = 'queued'
  end
  record[LIMIT] = defer.limit
  record[RESULT_BYTES] = defer.result_bytes
  record[DUE_MS] = defer.due_ms
  record[MAJOR] = defer.major
  record[LABELS] = record[LABELS] ~= '' and record[LABELS] or defer.labels
  record[PATH] = record[PATH] ~= '' and record[PATH] or defer.path
  record[ROOT] = record[ROOT] ~= '' and record[ROOT] or defer.root
  record[PARENT] = record[PARENT] ~= '' and record[PARENT] or defer.parent
  return record
end


-- `cancel`: requests a cancellation. Without a lease, `apply_command` in update_jobs.lua completes it at once. It is
-- too late for a job whose work is done, and whose result only waits for room.
function apply.cancel(stored, cancel)
  local record = stored or new_record()
  if IS_FINISHED[record[STATE]] or record[LIMIT] == WAITS_TO_FINISH then
    return nil
  end
  record[CANCELLED_BY] = cancel.cancelled_by
  return record
end


function apply.cancel(stored, cancel)
  local record = stored or new_record()
  if IS_FINISHED[record[STATE]] or record[LIMIT] == WAITS_TO_FINISH then
    return nil
  end
  record[CANCELLED_BY] = cancel.cancelled_by
  return record
end


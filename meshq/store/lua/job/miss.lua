-- `miss`: a sweep has found no trace of the job's message. If Redis has lost the job's outcome, its caller would
-- otherwise wait for ever (docs/internals/jobs.md#lost-outcomes).
function apply.miss(stored)
  if not stored or IS_FINISHED[stored[STATE]] or math.max(stored[LEASE_UNTIL_MS], stored[DUE_MS]) > now then
    return nil
  end
  stored[MISSES] = stored[MISSES] + 1
  if stored[MISSES] >= MAX_MISSES then
    stored[STATE] = 'unknown'
    stored[LEASE_UNTIL_MS] = 0
    stored[LIMIT] = ''
  end
  return stored
end

-- A `read` only resets the misses, as does every command whose writer has the job's message (see update_jobs.lua).
function apply.read()
  return nil
end


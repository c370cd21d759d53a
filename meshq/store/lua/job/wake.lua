-- `wake`: shows a waiting or retrying job as queued, because its message has been published ahead of its time.
function apply.wake(stored, wake)
  if not stored or stored[STATE] ~= 'retrying' or stored[NEXT_ATTEMPT] ~= wake.attempt then
    return nil -- the job has resumed already
  end
  stored[STATE] = 'queued'
  stored[REASON] = ''
  stored[DUE_MS] = math.min(stored[DUE_MS], now)
  stored[READY_MS] = math.min(stored[READY_MS], now)
  return stored
end


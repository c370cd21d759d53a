-- A job's result, which is under its record's key with RESULT_SUFFIX, and never outlives the record.
--
-- It is guaranteed until RESULT_UNTIL_MS. With the default retention or an idempotency key, it then stays for as long as
-- the history lists its job (see `evict` in history.lua), up to `limits.max_result_ttl_ms`.

local function has_result(job)
  return redis.call('EXISTS', job.key .. RESULT_SUFFIX) == 1
end

local function lacks_result(record, job)
  return record[STATE] == 'succeeded' and record[RESULT_FORM] == '' and not has_result(job)
end

local function get_guaranteed_ms(command, job)
  return command.result_ttl_ms > 0 and command.result_ttl_ms or job.limits.result_ttl_ms
end

local function may_exceed_guarantee(report)
  if report.result_ttl_ms > 0 then -- its sender may have chosen a short time to save memory
    return report.submission ~= '' and uses_less_than(SHRINK_FILL)
  end
  -- A history shrinks only as a `noeviction` server fills up. Any other server must be spared when the result is written.
  return get_memory().fill > 0 or uses_less_than(HISTORY_FILL)
end

local function set_result(record, report, job)
  local ttl_ms = get_guaranteed_ms(report, job)
  record[RESULT_UNTIL_MS] = now + ttl_ms
  record[RESULT_BYTES] = report.result_bytes
  record[RESULT_FORM] = report.result_form
  if not report.result then
    redis.call('DEL', job.key .. RESULT_SUFFIX) -- that of an earlier failure
    return
  end
  if may_exceed_guarantee(report) then
    ttl_ms = math.max(ttl_ms, job.limits.max_result_ttl_ms)
  end
  redis.call('SET', job.key .. RESULT_SUFFIX, report.result, 'PX', format_int(ttl_ms))
end

function apply.keep(stored, keep, job)
  if not stored or not IS_FINISHED[stored[STATE]] then
    return nil
  elseif (keep.skips_charged and stored[RESULT_BYTES] > 0) or (stored[RESULT_UNTIL_MS] <= now and not has_result(job)) then
    stored[RESULT_BYTES] = 0 -- so that there is no reply, and no charge is extended
    return nil
  end
  local ttl_ms = get_guaranteed_ms(keep, job)
  stored[RESULT_UNTIL_MS] = math.max(stored[RESULT_UNTIL_MS], now + ttl_ms)
  redis.call('PEXPIRE', job.key .. RESULT_SUFFIX, format_int(ttl_ms), 'GT')
  return stored
end

function apply.discard(stored, _, job)
  if not stored or (stored[STATE] ~= 'succeeded' and stored[STATE] ~= 'failed') then
    return nil
  end
  redis.call('DEL', job.key .. RESULT_SUFFIX)
  stored[RESULT_BYTES] = 0
  stored[RESULT_FORM] = DISCARDED
  return stored
end


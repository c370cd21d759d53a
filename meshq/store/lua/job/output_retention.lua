-- A job's output (output.lua) lasts as long as its record while the job is unfinished, and then as long as its result.

-- Makes the output follow a command that has turned `stored` into `record`, which is kept for `ttl_ms`.
local function update_output(job, stored, record, command, was_finished, ttl_ms, changes)
  local key = job.key .. OUTPUT_SUFFIX
  local state = read_output_state(key)
  local is_resubmitted = record ~= stored and (command.replays or 0) <= stored[REPLAYS]
  local is_fresh_replay = state and (command.fresh_replay_ms or 0) > state.fresh_replay_ms
  record[HAS_OUTPUT] = not (is_resubmitted or is_fresh_replay)
  if not record[HAS_OUTPUT] or command.type == 'discard' then
    return delete_output(key, state, changes)
  end
  local until_ms = get_charge_end(record, now)
  if IS_FINISHED[record[STATE]] then -- a cancellation has no guarantee until its message is settled
    until_ms = record[RESULT_UNTIL_MS] > 0 and record[RESULT_UNTIL_MS] or record[FINISHED_MS] + job.limits.result_ttl_ms
    until_ms = math.min(until_ms, now + MAX_CHARGE_MS)
    local optional_ms = command.type == 'report' and may_exceed_guarantee(command) and job.limits.max_result_ttl_ms or 0
    ttl_ms = math.min(ttl_ms, math.max(until_ms - now, optional_ms))
  end
  if state and state.charged_until_ms ~= until_ms then
    move_output_charge(state, state.bytes, until_ms, changes)
    write_output_state(key, state)
  end
  if was_finished and command.type ~= 'report' then
    redis.call('PEXPIRE', key, format_int(ttl_ms), 'GT')
  else
    redis.call('PEXPIRE', key, format_int(ttl_ms))
  end
end


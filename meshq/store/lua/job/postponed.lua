-- The cancellations that could not reach a job, because its record was unreadable. Each is stored beside the record, and
-- takes effect when a message asks to start the job with a readable one.

-- A hash with the time of a parent's cancellation (`at`), who has requested it (`by`), and the IDs of the children that
-- have been restarted since.
local function get_cancelled_parent_key(history, parent_id)
  return history.prefix .. 'cancelled:' .. parent_id
end

-- The ID of a unique job's successor.
local function get_successor_key(history, id)
  return history.prefix .. id .. ':successor'
end

local function postpone_child_cancellation(history, parent_id, command)
  local key = get_cancelled_parent_key(history, parent_id)
  redis.call('DEL', key)
  redis.call('HSET', key, 'at', format_int(now), 'by', command.cancelled_by)
  redis.call('PEXPIRE', key, history.limits.unfinished_ttl_ms)
end

local function exempt_restarted_child(history, id, record)
  local key = get_cancelled_parent_key(history, record[PARENT])
  if record[PARENT] ~= '' and redis.call('EXISTS', key) == 1 then
    call_shared('HSET', key, id, '')
  end
end

local function postpone_replacement(history, id, successor_id)
  redis.call('SET', get_successor_key(history, id), successor_id, 'PX', history.limits.unfinished_ttl_ms)
end

-- Returns the command that must be applied before the job may start, if there is one.
local function take_postponed(history, id, stored)
  if IS_FINISHED[stored[STATE]] or stored[CANCELLED_BY] ~= '' then
    return nil
  end
  if stored[PARENT] ~= '' then
    local at, by, is_exempt = unpack(call_shared('HMGET', get_cancelled_parent_key(history, stored[PARENT]), 'at', 'by', id))
    if by and by:find('^%l+$') and not is_exempt and stored[CREATED_MS] <= (parse_count(at) or 0) + CLOCK_TOLERANCE_MS then
      return {type = 'cancel', cancelled_by = by}
    end
  end
  local successor_id = stored[UNIQUE_KEY] ~= '' and call_shared('GET', get_successor_key(history, id))
  if successor_id then
    redis.call('DEL', get_successor_key(history, id))
    -- Even an overdue job must give way now, because its successor may have run.
    return {type = 'mark_replaced', replaced_by = successor_id:match('^%x*'), is_cancelled = not has_started(stored)}
  end
end

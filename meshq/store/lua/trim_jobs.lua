-- Evicts finished jobs from a history that may get no updates, and closes its gap once no unlisted job can be waiting.
-- KEYS: as for `open_history` in job/history.lua.
-- ARGS: as for `open_history`, then the maximum number of jobs to evict, and the time up to which to close the gap.
-- Returns: {number of evicted jobs, number of remaining finished jobs, `HistoryGaps.missed_ms`}.
return for_each_item(4, 4, function(key_offset, arg_offset)
  local history = open_history(key_offset, arg_offset)
  local max_count, closed_until_ms = unpack(ARGS, arg_offset + 3, arg_offset + 4)
  if closed_until_ms > 0 and get_gap(history, 'missed') <= closed_until_ms then
    redis.call('HDEL', history.gaps, 'missed')
  end
  local evicted_count = trim(history, max_count)
  return {evicted_count, call_shared('ZCARD', history.finished_index), get_gap(history, 'missed')}
end)

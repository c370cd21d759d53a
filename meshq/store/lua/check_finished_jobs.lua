-- Describes an index of finished jobs, so that a reader can tell whether its summary is current (store/jobs/summary.py).
-- KEYS: the index, the hash of gaps, the stream of revisions (see update_jobs.lua).
-- ARGS: the ID of the last revision that the reader knows, the maximum number of revisions.
-- Returns: {number of jobs, first cursor or '', last cursor or '', the two times of the gaps, the later revisions,
--   the server's replication ID, which changes at a failover or a restart, or '' if the server withholds it}.
local server_id = tostring(redis.pcall('INFO', 'replication')):match('master_replid:(%x+)') or ''
return for_each_item(3, 2, function(key_offset, arg_offset)
  local index, gaps, revisions = unpack(KEYS, key_offset + 1, key_offset + 3)
  local known_id, max_revisions = unpack(ARGS, arg_offset + 1, arg_offset + 2)
  return {
    redis.call('ZCARD', index),
    redis.call('ZRANGE', index, 0, 0)[1] or '',
    redis.call('ZRANGE', index, -1, -1)[1] or '',
    redis.call('HMGET', gaps, 'evicted', 'missed'),
    redis.call('XRANGE', revisions, '(' .. known_id, '+', 'COUNT', max_revisions),
    server_id,
  }
end)

-- Returns the mesh's state and the subjects that changed since the reader's last snapshot.
-- KEYS: see common.lua.
-- ARGV:
--   1  candidate epoch, used if a new one is needed
--   2  random suffix for a change ID
--   3  time allowed for a sweep, in ms
--   4  service that has just sent a heartbeat, or ''. If it is not listed, a failover lost its entry; it is added again
--      and logged as a change.
--   5  change ID of the reader's snapshot; '' if there is no snapshot, '-' to list no subjects. If the ID is missing
--      from the log although older entries remain, data was lost and a new epoch starts.
--   6  lease key that belongs to no service. A user who can write to it can write all leases, and so can sweep.
--   7  epoch of the reader's snapshot
--   8  '1' to force a full read, else '0'
-- Returns: {now, latest change ID, epoch, self-preservation (1 or 0), ms until the next sweep, listing mode, subjects,
--   whether the caller can sweep}.
--   ms until the next sweep: 0 if the caller must sweep now; -1 if none is scheduled, or one is due but the caller
--     cannot run it.
--   listing mode: 0 for changed subjects only, 1 for all services, 2 for a truncated list of services.
ensure_epoch(ARGV[1])
if ARGV[4] ~= '' and redis.call('SISMEMBER', SERVICES, ARGV[4]) == 0 then
  append_change('found', ARGV[4], ARGV[2])
  schedule_sweep(NOW)
end

local sweep_at_ms = get_number('sweep')
if sweep_at_ms and sweep_at_ms > NOW + MAX_SWEEP_INTERVAL_MS
  or not sweep_at_ms and redis.call('EXISTS', SERVICES) == 1 then
  sweep_at_ms = NOW
end
local sweep_in_ms = sweep_at_ms and math.max(0, sweep_at_ms - NOW) or -1
local can_sweep = redis.acl_check_cmd('ZADD', ARGV[6], 0, '') and 1 or 0
if sweep_in_ms == 0 and can_sweep == 0 then
  sweep_in_ms = -1
elseif sweep_in_ms == 0 then -- the caller gets a lease on the sweep; if it expires, another caller takes over
  redis.call('HSET', STATE, 'sweep', format_int(NOW + ARGV[3]))
  redis.call('HDEL', STATE, 'lowered')
end

local MAX_CHANGES = 1000 -- with this many changes or more, the reader does a full read
local MAX_SUBJECTS = 10000 -- per reply; also limits the services in a full read
local MAX_SUBJECT_BYTES = 200 -- length of <service>/<id>
local cursor, listing_mode, subjects = ARGV[5], 1, {}
if cursor ~= '-' then
  local count = ARGV[8] == '0' and MAX_CHANGES or 1
  local changes = cursor ~= '' and redis.call('XRANGE', LOG, cursor, '+', 'COUNT', count) or {}
  local has_cursor = changes[1] and changes[1][1] == cursor
  local is_same_epoch = redis.call('HGET', STATE, 'epoch') == ARGV[7]
  if is_same_epoch and not has_cursor and cursor ~= '' then
    local oldest = redis.call('XRANGE', LOG, '-', '+', 'COUNT', 1)[1]
    if oldest and tonumber(string.match(oldest[1], '^%d+')) <= tonumber(string.match(cursor, '^%d+')) then
      start_new_epoch(ARGV[1], ARGV[2])
    end
  end
  if has_cursor and is_same_epoch and ARGV[8] == '0' and #changes < MAX_CHANGES then
    listing_mode = 0
    local seen = {}
    for i = 2, #changes do
      for name in string.gmatch(changes[i][2][4] or '', '%S+') do
        if #subjects == MAX_SUBJECTS then
          break
        elseif not seen[name] and #name <= MAX_SUBJECT_BYTES then
          seen[name] = true
          subjects[#subjects + 1] = name
        end
      end
    end
  end
  if listing_mode > 0 or #subjects == MAX_SUBJECTS then
    local names = redis.call('SRANDMEMBER', SERVICES, MAX_SUBJECTS)
    listing_mode, subjects = #names < MAX_SUBJECTS and 1 or 2, {}
    for _, name in ipairs(names) do
      if #name <= MAX_SUBJECT_BYTES then
        subjects[#subjects + 1] = name
      end
    end
  end
end
local self_preservation = redis.call('HEXISTS', STATE, 'preserving')
return {
  NOW, get_last_change_id(), redis.call('HGET', STATE, 'epoch'), self_preservation,
  sweep_in_ms, listing_mode, subjects, can_sweep,
}

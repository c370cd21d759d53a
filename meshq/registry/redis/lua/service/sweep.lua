-- Processes expired pauses and leases, deletes long-evicted instances, and lists eviction candidates.
-- A change is returned by every sweep until mark_reported.lua clears it.
-- KEYS: see common.lua; KEYS[10] is the route policy, and KEYS[11] the service's pauses.
-- ARGV: eviction guard period, retention of an evicted instance, retention of its operator pause after that (all in
--   ms), size limit of the reply.
-- Returns: msgpack of
--   1  IDs of the instances with unreported changes ('' for the whole service)
--   2  number of leases, excluding evicted instances
--   3  number of expired leases
--   4  time at which the next sweep is needed, or -1
--   5  1 if the guard period after a Redis restart is blocking an eviction, else 0
--   6  eviction candidates, as a list of {ID, lease expiry time, TTL}
--   7  time at which an expired lease was last renewed, or 0
--   8  now
--   9  nonzero if the service has any data
local MAX_LISTED_INSTANCES = 1000 -- changed instances, or eviction candidates, per reply
local guard_ms = tonumber(ARGV[1])
local retention_ms = tonumber(ARGV[2])
local pause_retention_ms = tonumber(ARGV[3])
local due_ms

local function schedule(time)
  due_ms = math.min(due_ms or time, time)
end

-- Returns the IDs scored at or before `time`. If the result is truncated, schedules another sweep immediately.
local function get_due_ids(key, time)
  local ids = redis.call('ZRANGEBYSCORE', key, '-inf', format_int(time), 'LIMIT', 0, MAX_ENTRIES)
  if #ids >= MAX_ENTRIES then
    schedule(NOW)
  end
  return ids
end

for _, id in ipairs(get_due_ids(EVICTED, NOW - retention_ms)) do
  retain_pause(id, pause_retention_ms)
  delete_instance(id)
  mark_unreported(id)
end

local expired = redis.call('ZRANGEBYSCORE', LEASES, '-inf', format_int(NOW), 'WITHSCORES', 'LIMIT', 0, MAX_ENTRIES)
local candidates = {}
local newly_expired = {}
for i = 1, #expired, 2 do
  local id = expired[i]
  local deadline = tonumber(expired[i + 1])
  local status = read_status(id)
  if not status then -- written by another meshq version, or an orphaned lease
    if NOW >= deadline + retention_ms then
      delete_instance(id)
    end
  else
    if status.expiry_marker == 0 then
      status.expiry_marker = 1
      write_status(id, status)
      set_ready(id, false)
      newly_expired[#newly_expired + 1] = id
      mark_unreported(id)
    end
    if NOW < deadline + status.ttl then
      schedule(deadline + status.ttl)
    elseif #candidates < MAX_LISTED_INSTANCES then
      candidates[#candidates + 1] = {id, deadline, status.ttl}
    end
  end
end
-- Only now, so that none of the instances that have expired together counts as the last ready one.
for _, id in ipairs(newly_expired) do
  update_ready_index(id, false)
end
for _, id in ipairs(get_due_ids(PAUSE_EXPIRIES, NOW)) do
  write_commands(id, read_commands(id))
  local status = read_status(id)
  if status then
    refresh_readiness(id, status)
  end
  mark_unreported(string.sub(id, 1, 1) == '/' and '' or id) -- a slash marks the pause of a service or version
end

local is_guarded = 0
if #candidates > 0 then
  local guard_end_ms = get_guard_end(guard_ms, true)
  if NOW < guard_end_ms then
    schedule(guard_end_ms)
    candidates = {}
    is_guarded = 1
  end
end
for _, key in ipairs({LEASES, PAUSE_EXPIRIES}) do
  local first = redis.call('ZRANGEBYSCORE', key, '(' .. format_int(NOW), '+inf', 'WITHSCORES', 'LIMIT', 0, 1)
  if first[2] then
    schedule(tonumber(first[2]))
  end
end
local oldest = redis.call('ZRANGE', EVICTED, 0, 0, 'WITHSCORES')
if oldest[2] then
  schedule(tonumber(oldest[2]) + retention_ms)
end
local changed = redis.call('ZRANGEBYSCORE', UNREPORTED, '-inf', '+inf', 'LIMIT', 0, MAX_LISTED_INSTANCES)
local recovered_ms = tonumber(redis.call('HGET', SERVICE_INFO, 'returned')) or 0
return pack_reply({
  changed, redis.call('ZCARD', LEASES), #expired / 2, due_ms or -1, is_guarded, candidates, recovered_ms, NOW,
  redis.call('EXISTS', INSTANCES, SERVICE_INFO, RETAINED_PAUSES, POLICY, SERVICE_PAUSES),
})

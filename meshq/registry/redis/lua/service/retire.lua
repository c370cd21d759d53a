-- Removes a major version unless an instance still serves it.
-- If no major versions or instances remain, also deletes the service's instance data.
-- KEYS: see common.lua; KEYS[10] is the route policy, and KEYS[11] the service's pauses.
-- ARGV: the major version.
-- Returns: {whether it is retired, whether the change must be logged, whether the service no longer exists, now}.
local fields = read_bounded_hash(INSTANCES, 5 * MAX_ENTRIES)
local instance_count = 0
for i = 1, #fields, 2 do
  local id = fields[i]
  if not string.find(id, ':', 1, true) and not redis.call('ZSCORE', EVICTED, id) then
    instance_count = instance_count + 1
    local record = unpack_table(fields[i + 1])
    if type(record.majors) ~= 'table' then
      return {0, 0, 0, NOW} -- written by another meshq version: the instance may serve this major version
    end
    for _, major in ipairs(record.majors) do
      if major == tonumber(ARGV[1]) then
        return {0, 0, 0, NOW}
      end
    end
  end
end
if redis.call('HDEL', SERVICE_INFO, ARGV[1]) == 0 then
  return {1, is_unreported(''), 0, NOW}
end
if string.match(redis.call('HGET', SERVICE_INFO, 'current') or '', '^%d+ (%d+)') == ARGV[1] then
  redis.call('HDEL', SERVICE_INFO, 'current')
end
mark_unreported('')
for _, field in ipairs(redis.call('HKEYS', SERVICE_INFO)) do
  if tonumber(field) then
    return {1, 1, 0, NOW}
  end
end
if instance_count > 0 then
  return {1, 1, 0, NOW}
end
redis.call('DEL', INSTANCES, LEASES, EVICTED, READY, UNREPORTED, REPORTS, RETAINED_PAUSES)
mark_unreported('')
redis.call('HDEL', SERVICE_INFO, 'run', 'run:at', 'run:since', 'returned')
if redis.call('EXISTS', KEYS[10], KEYS[11]) > 0 then
  -- The service stays listed. Its pauses must still expire, and readers would take a missing `created` for data loss.
  return {1, 1, 0, NOW}
end
redis.call('DEL', PAUSE_EXPIRIES)
redis.call('HDEL', SERVICE_INFO, 'created')
return {1, 1, 1, NOW}

-- Records a caller of the service, or lists its recent callers.
-- An oversized hash cannot have been written by meshq, and is deleted.
-- KEYS: only the hash `callers`, because other services write to it too.
-- ARGV: retention of an entry in ms; to record a caller, also its name and the major versions that it called.
-- Returns: when listing, a flat list of "<major> <caller>" fields and their times; when recording, nil.
local CALLERS = KEYS[1]
local MAX_FIELD_BYTES = 100 -- length of "<major> <caller>"
local retention_ms = tonumber(ARGV[1])
local caller = ARGV[2]
if redis.call('HLEN', CALLERS) > MAX_ENTRIES then
  redis.call('DEL', CALLERS)
end
for i = 3, #ARGV do
  redis.call('HSET', CALLERS, ARGV[i] .. ' ' .. caller, format_int(NOW))
end
if caller then
  redis.call('PEXPIRE', CALLERS, format_int(retention_ms))
end
local entries = redis.call('HGETALL', CALLERS)
local live_entries = {}
for i = 1, #entries, 2 do
  local called_ms = tonumber(entries[i + 1])
  if called_ms and NOW < called_ms + retention_ms and #entries[i] <= MAX_FIELD_BYTES then
    live_entries[#live_entries + 1] = entries[i]
    live_entries[#live_entries + 1] = entries[i + 1]
  elseif caller then
    redis.call('HDEL', CALLERS, entries[i])
  end
end
if not caller then
  return live_entries
end

-- Sets fields of a hash whose entries expire separately, which Redis itself supports only from version 7.4.
-- A value is stored as "<expiry time> <value>". The field '' has the time at which expired entries are next deleted.
-- KEYS: only the hash.
-- ARGV: retention in ms, the value, and the fields that get it.
-- Returns: 0.
local HASH = KEYS[1]
local retention_ms, value = ARGV[1], ARGV[2]
local expires_ms = format_int(NOW + tonumber(retention_ms))
local length = redis.pcall('HLEN', HASH)
if type(length) ~= 'number' or length > MAX_ENTRIES then -- not written by meshq
  redis.call('DEL', HASH)
end
if NOW >= (tonumber(redis.call('HGET', HASH, '')) or 0) then
  local entries = redis.call('HGETALL', HASH)
  for i = 1, #entries, 2 do
    if NOW >= tonumber(string.match(entries[i + 1], '^(%d+) ') or 0) then
      redis.call('HDEL', HASH, entries[i])
    end
  end
  redis.call('HSET', HASH, '', expires_ms)
end
for i = 3, #ARGV do
  redis.call('HSET', HASH, ARGV[i], expires_ms .. ' ' .. value)
end
redis.call('PEXPIRE', HASH, retention_ms)
return 0

-- Adds a batch to the counts of messages that await a retry, unless it is a repeat, and deletes the expired entries.
-- KEYS: only the hash `retries`. Its values have the format of put_expiring.lua, so read_expiring.lua lists them.
--   Besides the counts, it has each writer's latest sequence number, until the retries of that batch are due.
-- ARGV: writer ID, sequence number, and then pairs of a field, which begins with its due time, and the number to add.
-- Returns: 0.
local RETRIES = KEYS[1]
local writer = ARGV[1]
local sequence = tonumber(ARGV[2])

local function parse_due_ms(text)
  return tonumber(string.match(text, '^%d+'))
end

local function get_number(field)
  return tonumber(string.match(redis.call('HGET', RETRIES, field) or '0', '%d+$'))
end

local function put_number(field, number, due_ms)
  if due_ms > NOW and (redis.call('HGET', RETRIES, field) or redis.call('HLEN', RETRIES) < MAX_ENTRIES) then
    redis.call('HSET', RETRIES, field, format_int(due_ms) .. ' ' .. format_int(number))
  end
end

if sequence <= get_number(writer) then
  return 0
end
local last_due_ms = NOW
local entries = redis.call('HGETALL', RETRIES)
for i = 1, #entries, 2 do
  local due_ms = parse_due_ms(entries[i + 1])
  if due_ms <= NOW then
    redis.call('HDEL', RETRIES, entries[i])
  end
  last_due_ms = math.max(last_due_ms, due_ms)
end
local batch_due_ms = NOW
for i = 3, #ARGV, 2 do
  local field = ARGV[i]
  local due_ms = parse_due_ms(field)
  put_number(field, get_number(field) + tonumber(ARGV[i + 1]), due_ms)
  batch_due_ms = math.max(batch_due_ms, due_ms)
end
put_number(writer, sequence, batch_due_ms)
redis.call('PEXPIRE', RETRIES, format_int(math.max(last_due_ms, batch_due_ms) - NOW))
return 0

-- Prelude of every store script. One call processes many items, because a round trip costs far more than an item.
--
-- KEYS: the keys of all items, concatenated. They share one hash slot.
-- ARGV: one msgpack array with the arguments of all items, concatenated, and decoded into ARGS. A Python client encodes
--   this much faster than separate strings. If items share keys, each key is sent only once, and a second msgpack array
--   lists the position in KEYS of every key of every item.
-- Returns: one msgpack array with a reply for each item.
--
-- The header of each script describes a single item. Times are in milliseconds and come from this server's clock.

local redis, cmsgpack, type, unpack, math, string = redis, cmsgpack, type, unpack, math, string -- globals are slow
local KEYS, ARGS, memory

-- This prelude runs only once (library.lua), so all of its state must be reset here.
local function start_call(keys, argv)
  KEYS, ARGS, memory = keys, cmsgpack.unpack(argv[1]), nil
  if argv[2] then
    KEYS = {}
    for i, position in ipairs(cmsgpack.unpack(argv[2])) do
      KEYS[i] = keys[position]
    end
  end
end

-- Calls `handle_item(key_offset, arg_offset)` for each item. The offsets count the preceding items' keys and arguments.
local function for_each_item(keys_per_item, args_per_item, handle_item)
  local replies = {}
  for i = 0, #KEYS / keys_per_item - 1 do
    replies[i + 1] = handle_item(i * keys_per_item, i * args_per_item)
  end
  return cmsgpack.pack(replies)
end

local function now_ms()
  local time = redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end

-- Formats an integer. tostring() would round a timestamp.
local function format_int(number)
  return string.format('%.0f', number)
end

-- Runs a command on a key that other services can write to. A key of the wrong type is deleted first.
local function call_shared(command, key, ...)
  local reply = redis.pcall(command, key, ...)
  if type(reply) ~= 'table' or not reply.err then
    return reply
  end
  if reply.err:find('^WRONGTYPE') then
    redis.call('DEL', key)
  end
  return redis.call(command, key, ...)
end

-- As call_shared(), for a read-only function. A key of the wrong type gives false.
local function read_shared(command, key)
  local reply = redis.pcall(command, key)
  if type(reply) ~= 'table' or not reply.err then
    return reply
  end
  return not reply.err:find('^WRONGTYPE') and redis.call(command, key)
end

-- Returns a string key's value, or false if there is none. A key of another type is not absent, so it gives a value that
-- no decoder accepts.
local function read_value(key)
  local reply = redis.pcall('GET', key)
  if type(reply) ~= 'table' then
    return reply
  end
  return reply.err:find('^WRONGTYPE') and '?' or redis.call('GET', key)
end

-- Returns the fields and values of a shared hash. A hash that is too large to be genuine is deleted instead, because
-- every scan of it would block Redis.
local function read_shared_hash(key, max_fields)
  if call_shared('HLEN', key) > max_fields then
    redis.call('DEL', key)
  end
  return redis.call('HGETALL', key)
end

-- Parses a number from a shared key. Returns nil unless it is a non-negative integer that Lua represents exactly.
local function parse_count(text)
  return text and #text <= 15 and text:find('^%d+$') and tonumber(text) or nil
end

-- The fractions of maxmemory at which each kind of data stops growing (docs/reference/limits.md, "Redis quotas").
local SHRINK_FILL = 0.65 -- the histories evict finished jobs from here on
local HISTORY_FILL = 0.75 -- they list no finished jobs, and no waiting jobs beyond a backlog of the default size
local GUARANTEED_SHARE_FILL = 0.8 -- see reserve_quota.lua, and `reserve_status` in job/history.lua
local BACKLOG_FILL = 0.85 -- they list no further waiting jobs, so that a backlog cannot keep itself from starting
local CACHE_FILL = 0.85 -- cached responses are evicted from here on
local RESULTS_FILL = 0.88 -- a history stores no results beyond its guaranteed share (reserve_quota.lua)
local CHECKPOINTS_FILL = 0.88 -- no job's checkpoint is saved
local START_FILL = 0.9 -- no job starts, so that there is room for the outcomes of the running ones
local KEYS_FILL = 1
local DEFAULT_MAXMEMORY = 512 * 2^20
local MIN_MAXMEMORY = 2^20

-- Returns `fill`, the used fraction of maxmemory (0 if the server evicts keys instead of filling up), and `scale`, the
-- factor for the quotas in `RetentionLimits`. `used_bytes` is 0 if it is unknown, and `is_known` is false without INFO.
local function get_memory()
  if not memory then
    local info = tostring(redis.pcall('INFO', 'memory')) -- an error if the user cannot run INFO
    local function get_field(name)
      local _, name_end = info:find('\n' .. name .. ':', 1, true)
      return tonumber(name_end and info:match('^%d+', name_end + 1) or 0)
    end
    local max_bytes = get_field('maxmemory')
    local used_bytes = get_field('used_memory') - get_field('mem_not_counted_for_evict')
    memory = {fill = 0, scale = 1, used_bytes = used_bytes, is_known = info:find('\nmaxmemory:', 1, true) ~= nil}
    memory.is_unlimited = memory.is_known and max_bytes == 0
    if max_bytes > 0 then
      memory.scale = math.max(max_bytes, MIN_MAXMEMORY) / DEFAULT_MAXMEMORY
      if (info:match('maxmemory_policy:(%S+)') or 'noeviction') == 'noeviction' then -- managed servers omit fields
        memory.fill = used_bytes / max_bytes
      end
    end
  end
  return memory
end

-- Ignores any words that a later release has appended. An unreadable value gives {unreadable = value}.
local function parse_entry(value)
  local words = value .. ' '
  local digest, owner, expires_ms, silent_ms, polled_ms = words:match('^(%w+) (%S+) (%d+) (%d+) (%d+) ')
  if digest then
    return {
      digest = digest,
      owner = owner,
      expires_ms = tonumber(expires_ms),
      silent_ms = tonumber(silent_ms),
      polled_ms = tonumber(polled_ms),
    }
  end
  local completed_digest, status, response_id = words:match('^(%w+)=(%d+):(%x*) ')
  if completed_digest then
    return {digest = completed_digest, status = tonumber(status), response_id = response_id}
  end
  return {unreadable = value}
end

-- Looks up an idempotency key.
-- The stored value is "<digest> <owner> <lease expiry> <silence> <time of last poll>" while the request is in flight
-- (acquire_key.lua), and "<digest>=<status>:<response ID>" afterwards.
-- The ID is omitted if the response was not stored (put_response.lua).
-- KEYS: the Redis key for the whole scope, and the one for this digest only. A per-digest idempotency key is stored
--   under the second. The same key can be used in both modes, so both are checked.
-- ARGS: digest, whether the key is per-digest, owner.
-- Returns: the Redis key that holds or would hold the value, and the value if there is one, as `parse_entry` returns it.
local function find_entry(key_offset, arg_offset)
  local scope_key, digest_key = unpack(KEYS, key_offset + 1, key_offset + 2)
  local digest, is_per_digest = unpack(ARGS, arg_offset + 1, arg_offset + 2)
  local value = read_value(digest_key)
  if value then
    return digest_key, parse_entry(value)
  end
  value = read_value(scope_key)
  local entry = value and parse_entry(value)
  if is_per_digest and not (entry and (entry.digest == digest or entry.unreadable)) then
    return digest_key
  end
  return scope_key, entry
end

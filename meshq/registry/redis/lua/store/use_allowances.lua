-- Follows `use_allowances` in core/job_limits.py, and bounds the number of buckets.
-- An allowance is a rate limit (concurrency 0) or a concurrency limit for jobs, and a bucket is its stored state. A
-- running job holds an expiring permit of each concurrency limit. A job that may not start gets a turn: the time at
-- which it should try again.
-- KEYS: a hash of the service's buckets, and a sorted set of their names by `Bucket.idle_at_ms`.
-- ARGS: the `AllowanceAction`, a list of {name, interval, concurrency}, the permit, the allowance and the time of the
--   job's turn ('' and 0 for none), the maximum number of buckets.
-- Returns: {} if the job may start, and otherwise its `Turn`.

-- The positions of the fields of a stored bucket, and of one of its permits.
local NEXT_START = 1
local SCHEDULE_END = 2
local RETURNED = 3
local SPACING = 4
local DURATION = 5
local PERMITS = 6
local STARTED = 1
local EXPIRES = 2

local PERMIT_LEASE_MS = 10000
local EARLY_MS = 1000
local TOLERANCE_MS = 500
local ASSUMED_DURATION_MS = 200
local MAX_SPACING_MS = 5000
local BUSY_SCHEDULE_TIMEOUT_MS = 30000
local IDLE_SCHEDULE_TIMEOUT_MS = 2000
local WAIT_WHEN_FULL_MS = 60000
local MAX_REMOVALS = 100
local now = now_ms()

local function remove_idle(hash, index)
  local names = redis.call('ZRANGEBYSCORE', index, 0, format_int(now), 'LIMIT', 0, MAX_REMOVALS)
  if #names > 0 then
    redis.call('HDEL', hash, unpack(names))
    redis.call('ZREM', index, unpack(names))
  end
end

local function load(hash, allowance)
  local value = redis.call('HGET', hash, allowance[1])
  local entry = {name = allowance[1], interval = allowance[2], concurrency = allowance[3], is_new = not value}
  entry.bucket = value and cmsgpack.unpack(value) or {0, 0, 0, 0, 0, {}}
  entry.count = 0
  entry.youngest = 0
  for permit, times in pairs(entry.bucket[PERMITS]) do
    if times[EXPIRES] <= now then
      entry.bucket[PERMITS][permit] = nil
    else
      entry.count = entry.count + 1
      entry.youngest = math.max(entry.youngest, times[STARTED])
    end
  end
  return entry
end

local function save(hash, index, entry)
  local idle_at = math.max(entry.bucket[NEXT_START], entry.bucket[SCHEDULE_END])
  for _, times in pairs(entry.bucket[PERMITS]) do
    idle_at = math.max(idle_at, times[EXPIRES])
  end
  if idle_at > now or not entry.is_new then
    redis.call('HSET', hash, entry.name, cmsgpack.pack(entry.bucket))
    redis.call('ZADD', index, format_int(math.ceil(idle_at)), entry.name)
  end
end

-- Returns nil if every allowance lets the job start. Otherwise returns its turn: the one that it has, if it has come
-- back too early, or a new one in the allowance that blocks it longest.
local function schedule(entries, turn_name, turn_at)
  local latest, latest_at, latest_spacing
  for _, entry in ipairs(entries) do
    local bucket = entry.bucket
    local spacing = entry.interval
    if entry.concurrency > 0 then
      local duration = bucket[DURATION] > 0 and bucket[DURATION] or ASSUMED_DURATION_MS
      duration = math.max(duration, entry.count > 0 and now - entry.youngest or 0)
      spacing = math.min(duration / entry.concurrency / 2, MAX_SPACING_MS)
    end
    local own_turn = turn_name == entry.name and turn_at or 0
    if 0 < own_turn and own_turn <= now + EARLY_MS then
      bucket[RETURNED] = now
    end
    local is_idle = entry.count == 0 and bucket[NEXT_START] + EARLY_MS < now
    local timeout = is_idle and IDLE_SCHEDULE_TIMEOUT_MS or BUSY_SCHEDULE_TIMEOUT_MS
    local is_unused = now - bucket[RETURNED] > timeout + 2 * bucket[SPACING]
    if bucket[SCHEDULE_END] <= now or is_unused or 4 * spacing < bucket[SPACING] then
      bucket[SCHEDULE_END] = now
      bucket[RETURNED] = now
      bucket[SPACING] = 0
    end
    if now + EARLY_MS < own_turn and own_turn <= bucket[SCHEDULE_END] then
      return {turn_name, turn_at}
    end
    local is_free = entry.count < entry.concurrency
    local earliest = now + spacing
    if entry.concurrency == 0 then
      local tolerance = 0
      if turn_name ~= '' then
        tolerance = math.max(TOLERANCE_MS, own_turn > 0 and spacing / 2 or 0)
      end
      is_free = bucket[NEXT_START] - tolerance <= now
      earliest = bucket[NEXT_START]
    end
    local at = math.max(bucket[SCHEDULE_END], earliest)
    if not is_free and (not latest or at > latest_at) then
      latest = entry
      latest_at = at
      latest_spacing = spacing
    end
  end
  if latest then
    latest.bucket[SCHEDULE_END] = latest_at + latest_spacing
    latest.bucket[SPACING] = math.max(latest.bucket[SPACING], latest_spacing)
    return {latest.name, math.ceil(latest_at)}
  end
end

local function apply(action, entry, permit)
  local bucket = entry.bucket
  local times = bucket[PERMITS][permit]
  if entry.concurrency == 0 then
    if action == 'take' then
      bucket[NEXT_START] = math.max(bucket[NEXT_START], now) + entry.interval
    end
  elseif action ~= 'release' then
    bucket[PERMITS][permit] = {times and times[STARTED] or now, now + PERMIT_LEASE_MS}
  elseif times then
    local duration = math.max(1, now - times[STARTED])
    bucket[DURATION] = (3 * (bucket[DURATION] > 0 and bucket[DURATION] or duration) + duration) / 4
    bucket[PERMITS][permit] = nil
  end
end

return for_each_item(2, 6, function(key_offset, arg_offset)
  local hash, index = unpack(KEYS, key_offset + 1, key_offset + 2)
  local action, allowances, permit, turn_name, turn_at, max_buckets = unpack(ARGS, arg_offset + 1, arg_offset + 6)
  remove_idle(hash, index)
  local entries = {}
  local room = max_buckets - redis.call('ZCARD', index)
  for i, allowance in ipairs(allowances) do
    entries[i] = load(hash, allowance)
    room = room - (entries[i].is_new and 1 or 0)
    if action == 'take' and entries[i].is_new and room < 0 then
      return {allowance[1], now + WAIT_WHEN_FULL_MS}
    end
  end
  local turn = action == 'take' and schedule(entries, turn_name, turn_at)
  for _, entry in ipairs(entries) do
    if not turn then
      apply(action, entry, permit)
    end
    save(hash, index, entry)
  end
  local last_idle_at = redis.call('ZRANGE', index, -1, -1, 'WITHSCORES')[2]
  if last_idle_at then
    local ttl = format_int(math.max(1, last_idle_at - now))
    redis.call('PEXPIRE', hash, ttl)
    redis.call('PEXPIRE', index, ttl)
  end
  return turn or {}
end)

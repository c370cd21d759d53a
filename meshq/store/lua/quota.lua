-- Prelude of the scripts that account for storage (QUOTA_SCRIPTS in redis/library.py). Their keys share the hash tag
-- {quota}.
--
-- Without a quota, one service's large results could fill Redis, and stop the jobs of all others. To charge data is to
-- count it against the quota until a given time. A response is pinned while the handler that has asked for it may still
-- be retried (put_response.lua).
--
-- Large results, for as long as they are guaranteed, and pinned responses reserve quota. Cached responses borrow the
-- remainder, and are evicted when it shrinks.
--
-- Usage is counted in buckets by expiry time, and past buckets are subtracted. Data therefore counts for up to one bucket
-- longer than it is stored, and never for less. That is 10 minutes, or 10 s for large results, because jobs wait for their
-- room. If a process crashes between reserving and storing, its reservation counts for the whole TTL.
-- Each counter is a hash. <n>: the amount that expires in the n-th bucket since 1970; `total`: the sum of all buckets;
-- `first`: the bucket of the last recount.
--
-- Every service can write to the keys that start with {quota}, so their content must never cause an error, and must not
-- suffice to refuse all of a service's results (reserve_quota.lua).
local BUCKET_MS = 600000
local MAX_BUCKETS = 10000 -- 69 days, more than twice the longest TTL
local RESULT_BUCKET_MS = 10000
local MAX_RESULT_BUCKETS = 70000 -- 8 days, more than the longest guarantee
-- The part of the quota that a history gets whatever the shared counters say: 4 MiB by default. It ends at
-- GUARANTEED_SHARE_FILL, because the shares of many histories would fill Redis.
local GUARANTEED_SHARE = 1 / 64
local SHARE_FACTOR = 3 -- SERVICE_QUOTA_FACTOR in core/delivery/retention.py
local MAX_EVICTIONS = 2000 -- per call, because a script blocks Redis. The next calls continue the work.

-- Each of these three keys has a counterpart for every service, <key>:<service>.
local KEY_PREFIX = KEYS[1]:match('^meshq:[^:]+:')
local RESERVED_BYTES = KEY_PREFIX .. '{quota}:bytes' -- counter of pinned responses. The first release adds its results
local CACHED_BYTES = KEY_PREFIX .. '{quota}:bytes-cached' -- counter
local CACHE_INDEX = KEY_PREFIX .. '{quota}:cache' -- zset: services by cached bytes; per service, "<ID> <size>" by expiry
local RESULT_BYTES = KEY_PREFIX .. '{quota}:results' -- counter of large results; per history, <key>:<callee>:<caller>

local started_ms = now_ms()

-- --- counters -------------------------------------------------------------------------------------------------------

-- Each counter is read and written once per call, however many items the call has.
local totals = {}
local additions = {}

local function is_result_counter(key)
  return key:sub(1, #RESULT_BYTES) == RESULT_BYTES
end

local function get_bucket(key, time_ms)
  return math.floor(time_ms / (is_result_counter(key) and RESULT_BUCKET_MS or BUCKET_MS))
end

-- A result's charge and its refund can fall into neighbouring buckets, so its counters can have negative amounts.
local function parse_amount(key, text)
  local magnitude = text and is_result_counter(key) and parse_count(text:match('^%-(.*)'))
  return magnitude and -magnitude or parse_count(text)
end

-- Rebuilds a counter from its valid, unexpired buckets, and returns its total.
local function recount(key, current_bucket)
  local fields = read_shared_hash(key, is_result_counter(key) and MAX_RESULT_BUCKETS or MAX_BUCKETS)
  local total = 0
  for i = 1, #fields, 2 do
    local bucket = parse_count(fields[i])
    local amount = parse_amount(key, fields[i + 1])
    if bucket and bucket >= current_bucket and amount then
      total = total + amount
    else
      redis.call('HDEL', key, fields[i])
    end
  end
  return total
end

-- Removes the buckets from `first` on that have expired, and returns their sum.
local function remove_past_buckets(key, first, current_bucket)
  local sum = 0
  for bucket = first, current_bucket - 1 do
    sum = sum + (parse_amount(key, redis.call('HGET', key, format_int(bucket))) or 0)
    redis.call('HDEL', key, format_int(bucket))
  end
  return sum
end

local function get_usage(key)
  if not totals[key] then
    local header = call_shared('HMGET', key, 'total', 'first')
    local total, first = parse_amount(key, header[1]), parse_count(header[2])
    local current_bucket = get_bucket(key, started_ms)
    local oldest_first = get_bucket(key, started_ms - started_ms % BUCKET_MS) -- a forged total ends within BUCKET_MS
    if total and first and oldest_first <= first and first <= current_bucket then
      totals[key] = total - remove_past_buckets(key, first, current_bucket)
    else
      totals[key] = recount(key, current_bucket)
    end
    if totals[key] ~= total or first ~= current_bucket then
      redis.call('HSET', key, 'total', format_int(totals[key]), 'first', format_int(current_bucket))
    end
    additions[key] = {}
  end
  return math.max(0, totals[key])
end

local function add_to_bucket(key, amount, expires_ms)
  local bucket = get_bucket(key, expires_ms)
  if bucket >= get_bucket(key, started_ms) then
    get_usage(key)
    totals[key] = totals[key] + amount
    additions[key][bucket] = (additions[key][bucket] or 0) + amount
  end
end

local function save_counters()
  for key, amounts in pairs(additions) do
    for bucket, amount in pairs(amounts) do
      local field = format_int(bucket)
      local old_amount = parse_amount(key, redis.call('HGET', key, field)) or 0
      redis.call('HSET', key, field, format_int(old_amount + amount), 'total', format_int(totals[key]))
    end
    redis.call('PEXPIRE', key, format_int(MAX_BUCKETS * BUCKET_MS)) -- a removed service must leave no counter
  end
end

local function get_results_key(service, caller)
  return RESULT_BYTES .. ':' .. service .. ':' .. caller
end

local function add_result_bytes(service, caller, amount, expires_ms)
  add_to_bucket(RESULT_BYTES, amount, expires_ms)
  add_to_bucket(get_results_key(service, caller), amount, expires_ms)
end

local function add_bytes(counter, service, amount, expires_ms)
  add_to_bucket(counter, amount, expires_ms)
  add_to_bucket(counter .. ':' .. service, amount, expires_ms)
end

-- Returns a shared counter's bytes. The stored count may be forged, but no true count exceeds the server's real memory.
local function get_plausible_bytes(key)
  local total = get_usage(key)
  local used_bytes = get_memory().used_bytes
  if used_bytes == 0 then
    return total
  end
  for _, amount in pairs(additions[key]) do -- this call's data may not be stored yet
    used_bytes = used_bytes + math.max(amount, 0)
  end
  return math.min(total, used_bytes)
end

local function get_reserved_bytes()
  return get_plausible_bytes(RESERVED_BYTES) + get_plausible_bytes(RESULT_BYTES)
end

-- Returns how much more a service or a history may have that holds `own_bytes` of all `reserved_bytes`. `limit` is the
-- mesh's quota before scaling (see get_memory()).
local function get_share_room(own_bytes, reserved_bytes, limit)
  local free_bytes = limit * get_memory().scale - math.max(reserved_bytes, own_bytes)
  return (SHARE_FACTOR * free_bytes - own_bytes) / (SHARE_FACTOR + 1)
end

local function get_guaranteed_bytes(limit)
  return GUARANTEED_SHARE * limit * get_memory().scale
end

-- --- cached responses -----------------------------------------------------------------------------------------------

local eviction_count = 0
local memory_for_cache

local function remove_from_cache(service, entry, expires_ms)
  local id, size = entry:match('^(%x+) (%d+)$')
  call_shared('ZREM', CACHE_INDEX .. ':' .. service, entry)
  if parse_count(size) then
    redis.call('DEL', KEY_PREFIX .. 'response:{quota}:' .. service .. ':' .. id)
    add_bytes(CACHED_BYTES, service, -tonumber(size), tonumber(expires_ms))
  end
end

local function update_rank(service)
  call_shared('ZADD', CACHE_INDEX, format_int(get_usage(CACHED_BYTES .. ':' .. service)), service)
end

-- Lists a stored response as evictable. `index_ttl_ms` is the longest TTL of a response.
local function add_to_cache(service, id, size, expires_ms, index_ttl_ms)
  local index = CACHE_INDEX .. ':' .. service
  -- Removing two expired entries for each new one lets the index shrink.
  local expired = call_shared('ZRANGEBYSCORE', index, '-inf', format_int(started_ms), 'WITHSCORES', 'LIMIT', 0, 2)
  for i = 1, #expired, 2 do
    remove_from_cache(service, expired[i], expired[i + 1])
  end
  call_shared('ZADD', index, format_int(expires_ms), id .. ' ' .. format_int(size))
  add_bytes(CACHED_BYTES, service, size, expires_ms)
  update_rank(service)
  redis.call('PEXPIRE', index, index_ttl_ms)
  redis.call('PEXPIRE', CACHE_INDEX, index_ttl_ms)
end

-- Returns the bytes that the cache may hold: the unreserved part of the quota `limit`, unless Redis is nearly full.
local function get_cache_capacity(limit)
  local server = get_memory()
  if not memory_for_cache then -- only once, because `fill` does not reflect this call's changes
    memory_for_cache = get_usage(CACHED_BYTES) + (CACHE_FILL - server.fill) * server.scale * DEFAULT_MAXMEMORY
  end
  return math.min(limit * server.scale - get_reserved_bytes(), memory_for_cache)
end

-- Evicts responses until the cache holds at most `max_bytes`, and returns whether it does. The service with the most
-- cached bytes loses its oldest response first, so that a busy service cannot displace a quiet one.
local function shrink_cache(max_bytes)
  while get_usage(CACHED_BYTES) > max_bytes do
    local service = call_shared('ZRANGE', CACHE_INDEX, -1, -1)[1]
    if not service then -- the cache is empty, so any remaining count is forged
      redis.call('DEL', CACHED_BYTES)
      totals[CACHED_BYTES] = nil
      additions[CACHED_BYTES] = nil
      return max_bytes >= 0
    end
    if eviction_count == MAX_EVICTIONS then
      return false
    end
    eviction_count = eviction_count + 1
    local entry, expires_ms = unpack(call_shared('ZRANGE', CACHE_INDEX .. ':' .. service, 0, 0, 'WITHSCORES'))
    if entry then
      remove_from_cache(service, entry, expires_ms)
      update_rank(service)
    else
      call_shared('ZREM', CACHE_INDEX, service)
    end
  end
  return true
end

-- Reserves or releases storage quota.
-- KEYS: the mesh-wide counter, and the service's counter. A service is limited to a share of the quota
--   (SERVICE_QUOTA_FACTOR in core/delivery/idempotency.py). For a quota without shares, both keys are the same.
-- ARGS: amount (negative to release), TTL of the stored data, mesh-wide limit before scaling (see get_memory()).
-- Returns: whether the reservation was granted.
--
-- Usage is counted in 10-minute buckets by expiry time, and past buckets are subtracted. Data therefore counts for up
-- to 10 minutes longer than it is stored, and never for less. If a process crashes between reserving and storing, its
-- reservation counts for the whole TTL.
-- Each counter is a hash. <n>: the amount that expires in the n-th bucket since 1970; `total`: the sum of all buckets;
-- `first`: a lower bound for the remaining bucket numbers.
local BUCKET_MS = 600000
local SHARE_FACTOR = 3
local started_ms = now_ms()
-- Each counter is read and written once per call, however many items the call has.
local totals = {}
local additions = {}

local function prune_expired(key)
  local current = math.floor(started_ms / BUCKET_MS)
  local first = tonumber(redis.call('HGET', key, 'first') or 0)
  if first < current then
    local fields = redis.call('HGETALL', key)
    for i = 1, #fields, 2 do
      local bucket = tonumber(fields[i])
      if bucket and bucket < current then
        redis.call('HINCRBY', key, 'total', format_int(0 - fields[i + 1])) -- negating 0 gives -0, which Redis rejects
        redis.call('HDEL', key, fields[i])
      end
    end
    redis.call('HSET', key, 'first', format_int(current))
  end
end

local function get_usage(key)
  if not totals[key] then
    prune_expired(key)
    totals[key] = tonumber(redis.call('HGET', key, 'total') or 0)
    additions[key] = {}
  end
  return totals[key]
end

local function add_to_bucket(key, amount, ttl_ms)
  local bucket = math.floor((started_ms + ttl_ms) / BUCKET_MS)
  totals[key] = get_usage(key) + amount
  additions[key][bucket] = (additions[key][bucket] or 0) + amount
end

local replies = for_each_item(2, 3, function(key_offset, arg_offset)
  local mesh_key, service_key = unpack(KEYS, key_offset + 1, key_offset + 2)
  local amount, ttl_ms, limit = unpack(ARGS, arg_offset + 1, arg_offset + 3)
  local free = limit * get_memory().scale - get_usage(mesh_key) - amount
  local has_shares = service_key ~= mesh_key
  if amount > 0 and free < 0 then
    return false
  end
  if amount > 0 and has_shares and get_usage(service_key) + amount > SHARE_FACTOR * free then
    return false
  end
  add_to_bucket(mesh_key, amount, ttl_ms)
  if has_shares then
    add_to_bucket(service_key, amount, ttl_ms)
  end
  return true
end)
for key, amounts in pairs(additions) do
  for bucket, amount in pairs(amounts) do
    redis.call('HINCRBY', key, 'total', format_int(amount))
    redis.call('HINCRBY', key, format_int(bucket), format_int(amount))
  end
end
return replies

-- Applies an action to all allowances of one job. core/jobs/allowances.py explains the terms, and defines the constants that
-- redis/store_prelude.py adds.
--
-- An allowance is one limit's budget for one tenant, and a bucket is its stored state. A job gets all of its allowances
-- or none: two jobs that each kept one of the two that they need would block each other. A refused job is held, and
-- marks the bucket as contended, so that new jobs cannot keep overtaking it:
--
--   take (refused) -> reserve (by the dispatcher) -> take-woken -> renew ... -> release
--
-- KEYS: a hash of the service's buckets, a sorted set of their names by the time at which they can be deleted, and a
--   sorted set of the names of the freed allowances.
-- ARGS: the `AllowanceAction`, a list of {name, interval, concurrency}, the permit, the job's depth, the
--   reservation, and the maximum number of buckets.
-- Returns: {}, or the `Refusal`. If an unreadable bucket is the reason, its first bytes follow. A renewal reports one too.

-- The positions of the fields of a stored bucket, of a permit, and of a reservation.
local NEXT_START = 1 -- GCRA's theoretical arrival time
local NEXT_WAKE = 2 -- the same for reservations
local CONTENDED_UNTIL = 3
local RESERVATIONS = 4 -- oldest first
local PERMITS = 5
local WAS_BRIEF = 6 -- about the last permit
local WAS_ORDERED = 7 -- about the last start
local ORDERED_TURN_UNTIL = 8
local ORDERED_TURN_DEPTH = 9
local USED_AT = 10
local STATE = 1 -- 'working', 'lent', or 'resuming', which no further job may borrow
local DEPTH = 2
local EXPIRES = 3
local TAKEN = 4
local WAS_EXTENDED = 5 -- since its last renewal
local TOKEN = 1
local RESERVED_UNTIL = 2

-- GCRA's burst tolerance for jobs that have waited, so that one late start does not cost the next job its turn.
local TOLERANCE_MS = 500
-- How long before its start a job may be woken, so that its trip through the broker does not lower the rate.
local WAKE_LEAD_MS = TOLERANCE_MS
-- How much of a rate may be reserved for jobs that have not started, so that they do not pile up at busy instances.
local MAX_RESERVED_MS = 1000
-- After a permit this brief, new jobs may use free permits during a wake. Otherwise one burst would make every later
-- job wait for a wake, which takes longer than the job.
local BRIEF_PERMIT_MS = 100
-- How long a turn is kept for an ordered job. It polls every second, so the dispatcher would otherwise always be first.
local ORDERED_TURN_MS = 2000
-- How late the dispatcher can be without lowering the rate. It is late while it reads a large backlog.
local WAKE_CATCH_UP_MS = TOLERANCE_MS
-- Live holders and the dispatcher use a bucket more often than this. After a longer gap, Redis may have been unreachable,
-- so each permit is extended once, and its holder can renew it before another job takes it.
local OUTAGE_GAP_MS = RECHECK_MS + 1500
local MAX_REMOVALS = 100
local now = now_ms()

local function remove_idle(hash, index)
  local names = redis.call('ZRANGEBYSCORE', index, 0, format_int(now), 'LIMIT', 0, MAX_REMOVALS)
  if #names > 0 then
    redis.call('HDEL', hash, unpack(names))
    redis.call('ZREM', index, unpack(names))
  end
end

-- Returns nil for a bucket that this release cannot read. Fields that a later release has appended are kept.
local function decode_bucket(value)
  local empty = {0, 0, 0, {}, {}, false, false, 0, 0, now}
  if not value then
    return empty
  end
  local is_decoded, bucket = pcall(cmsgpack.unpack, value)
  for field = 1, #empty do
    if not is_decoded or type(bucket) ~= 'table' or type(bucket[field]) ~= type(empty[field]) then
      return nil
    end
  end
  return bucket
end

-- Returns the allowance with its bucket, or nil and the stored value if that is unreadable.
local function load(hash, allowance)
  local value = redis.call('HGET', hash, allowance[1])
  local bucket = decode_bucket(value)
  if not bucket then
    return nil, value
  end
  for name, permit in pairs(bucket[PERMITS]) do
    if now - bucket[USED_AT] > OUTAGE_GAP_MS and not permit[WAS_EXTENDED] then
      permit[EXPIRES] = math.max(permit[EXPIRES], now + RECHECK_MS)
      permit[WAS_EXTENDED] = true
    elseif permit[EXPIRES] <= now then
      bucket[PERMITS][name] = nil
    end
  end
  while bucket[RESERVATIONS][1] and bucket[RESERVATIONS][1][RESERVED_UNTIL] <= now do
    table.remove(bucket[RESERVATIONS], 1)
  end
  bucket[USED_AT] = now
  return {name = allowance[1], interval = allowance[2], concurrency = allowance[3], is_new = not value, bucket = bucket}
end

local function save(hash, index, entry)
  local bucket = entry.bucket
  local idle_at = math.max(bucket[NEXT_START], bucket[NEXT_WAKE], bucket[CONTENDED_UNTIL], bucket[ORDERED_TURN_UNTIL])
  for _, reservation in ipairs(bucket[RESERVATIONS]) do
    idle_at = math.max(idle_at, reservation[RESERVED_UNTIL])
  end
  for _, permit in pairs(bucket[PERMITS]) do
    idle_at = math.max(idle_at, permit[EXPIRES] + MAX_OUTAGE_MS)
  end
  if idle_at > now or not entry.is_new then
    redis.call('HSET', hash, entry.name, cmsgpack.pack(bucket))
    redis.call('ZADD', index, format_int(math.ceil(idle_at)), entry.name)
  end
end

-- An unreadable bucket must last for as long as a running job would have a permit in it, and must not last for ever.
local function keep_unreadable(index, name, action)
  local idle_at = tonumber(redis.call('ZSCORE', index, name))
  if not idle_at or action == 'renew' or action == 'lend' or action == 'resume' then
    redis.call('ZADD', index, format_int(math.max(idle_at or 0, now + PERMIT_LEASE_MS + MAX_OUTAGE_MS)), name)
  end
end

local function is_start(action)
  return action == 'take' or action == 'take-woken' or action == 'take-ordered'
end

local function get_wake_time(entry)
  local lead = entry.interval < RESERVATION_MS and WAKE_LEAD_MS or 0
  return math.max(entry.bucket[NEXT_WAKE], entry.bucket[NEXT_START] - lead)
end

-- Returns whether held jobs go first. Ordered jobs alternate with them.
local function must_give_way(action, bucket)
  if action == 'take-ordered' then
    return bucket[WAS_ORDERED]
  end
  return action == 'take' and not bucket[WAS_BRIEF]
end

-- Whether the next start is kept for an ordered job. A deeper job goes first anyway: its parent may have the permit
-- that the ordered job needs, and cannot finish without it.
local function is_ordered_job_next(bucket, depth)
  return bucket[ORDERED_TURN_UNTIL] > now and depth <= bucket[ORDERED_TURN_DEPTH]
end

local function is_fully_reserved(entry)
  return #entry.bucket[RESERVATIONS] >= math.min(MAX_CONCURRENCY, MAX_RESERVED_MS / entry.interval)
end

-- A permit with a negative depth belongs to a job that waits for one that is no deeper. The ancestors of the waiting job
-- have lent their permits too, and must not block the awaited one either.
local function is_lent_to_all(bucket)
  for _, permit in pairs(bucket[PERMITS]) do
    if permit[STATE] == 'lent' and permit[DEPTH] < 0 then
      return true
    end
  end
  return false
end

local function get_wait(action, entry, own_permit, depth)
  local bucket = entry.bucket
  if entry.concurrency == 0 then
    if action == 'reserve' then
      if is_fully_reserved(entry) then
        return RECHECK_MS
      elseif is_ordered_job_next(bucket, depth) then
        return math.min(entry.interval, ORDERED_TURN_MS)
      end
      return get_wake_time(entry) - now
    elseif action == 'take' then
      return math.max(bucket[NEXT_START], bucket[NEXT_WAKE]) - now
    end
    return is_start(action) and bucket[NEXT_START] - TOLERANCE_MS - now or 0
  end
  local used = 0
  if action == 'reserve' or must_give_way(action, bucket) then
    used = #bucket[RESERVATIONS]
  end
  local borrower_depth = is_lent_to_all(bucket) and math.huge or depth
  for name, permit in pairs(bucket[PERMITS]) do
    if action == 'resume' then
      if permit[STATE] == 'working' and name ~= own_permit then
        used = used + 1
      end
    elseif permit[STATE] ~= 'lent' or permit[DEPTH] >= borrower_depth then
      used = used + 1
    end
  end
  if action == 'reserve' and is_ordered_job_next(bucket, depth) then
    used = used + 1
  end
  return used >= entry.concurrency and RECHECK_MS or 0
end

-- Returns why the action is refused, and marks the exhausted allowances as contended if the job will be held.
local function find_refusal(action, entries, permit, depth)
  local refusal
  local exhausted = {}
  for _, entry in ipairs(entries) do
    local wait = math.ceil(get_wait(action, entry, permit, depth))
    if wait > 0 then
      table.insert(exhausted, entry.bucket)
      if action ~= 'take-ordered' and action ~= 'resume' then
        entry.bucket[CONTENDED_UNTIL] = math.max(entry.bucket[CONTENDED_UNTIL], now + wait + RECHECK_MS)
      end
      if not refusal or wait > refusal[2] then
        refusal = {entry.name, wait}
      end
    elseif must_give_way(action, entry.bucket) and entry.bucket[CONTENDED_UNTIL] > now then
      refusal = refusal or {entry.name, 0}
      entry.bucket[WAS_ORDERED] = false -- give way only once, because the held jobs may be gone by now
    end
  end
  -- With a second exhausted allowance, the job might not be able to use the turn.
  if action == 'take-ordered' and #exhausted == 1 and not exhausted[1][WAS_ORDERED] then
    exhausted[1][ORDERED_TURN_UNTIL] = now + ORDERED_TURN_MS
    exhausted[1][ORDERED_TURN_DEPTH] = depth
  end
  return refusal
end

-- Returns whether the job still had its reservation. A job ends only its own, or later jobs would keep renewing one
-- whose job has been lost.
local function end_reservation(bucket, token)
  for i, reservation in ipairs(bucket[RESERVATIONS]) do
    if reservation[TOKEN] == token then
      table.remove(bucket[RESERVATIONS], i)
      return true
    end
  end
  return false
end

-- Returns whether a waiting job may fit now.
local function use_rate(action, entry, reservation, is_refused)
  local bucket = entry.bucket
  local is_freed = false
  local was_fully_reserved = is_fully_reserved(entry)
  if (action == 'take-woken' or action == 'unreserve') and end_reservation(bucket, reservation) then
    local is_unused = is_refused or action == 'unreserve'
    is_freed = is_unused or was_fully_reserved
    if is_unused then
      bucket[NEXT_WAKE] = bucket[NEXT_WAKE] - math.min(entry.interval, RESERVATION_MS)
    end
  end
  if is_refused then
    return is_freed
  elseif action == 'reserve' then
    table.insert(bucket[RESERVATIONS], {reservation, now + RESERVATION_MS})
    local due = get_wake_time(entry)
    bucket[NEXT_WAKE] = (now - due <= WAKE_CATCH_UP_MS and due or now) + math.min(entry.interval, RESERVATION_MS)
  elseif is_start(action) then
    bucket[NEXT_START] = math.max(bucket[NEXT_START], now) + entry.interval
    if action == 'take' then
      bucket[NEXT_WAKE] = bucket[NEXT_START]
    end
  end
  return is_freed
end

-- Returns whether a waiting job may fit now.
local function use_concurrency(action, bucket, name, depth, reservation, is_refused)
  local expires = now + PERMIT_LEASE_MS
  local previous = bucket[PERMITS][name]
  local taken = previous and previous[TAKEN] or now
  if action == 'take-woken' or action == 'unreserve' then
    end_reservation(bucket, reservation)
    if is_refused or action == 'unreserve' then
      return true
    end
  end
  if action == 'release' then
    bucket[PERMITS][name] = nil
    bucket[WAS_BRIEF] = previous ~= nil and now - taken < BRIEF_PERMIT_MS
    return true
  elseif action == 'lend' then
    bucket[PERMITS][name] = {'lent', depth, expires, taken}
    return previous and (previous[STATE] ~= 'lent' or previous[DEPTH] > depth)
  elseif is_refused then
    if action == 'resume' then
      bucket[PERMITS][name] = {'resuming', depth, expires, taken}
    end
  elseif action == 'reserve' then
    table.insert(bucket[RESERVATIONS], {reservation, now + RESERVATION_MS})
  else
    bucket[PERMITS][name] = {'working', depth, expires, taken}
  end
  return false
end

return for_each_item(3, 6, function(key_offset, arg_offset)
  local hash, index, freed = unpack(KEYS, key_offset + 1, key_offset + 3)
  local action, allowances, permit, depth, reservation, max_buckets = unpack(ARGS, arg_offset + 1, arg_offset + 6)
  remove_idle(hash, index)
  local is_new_job = is_start(action) or action == 'reserve'
  local entries = {}
  local room = max_buckets - redis.call('ZCARD', index)
  local unreadable_refusal
  for _, allowance in ipairs(allowances) do
    local entry, unreadable = load(hash, allowance)
    if entry then
      entries[#entries + 1] = entry
      room = room - (entry.is_new and 1 or 0)
      if is_new_job and entry.is_new and room < 0 then
        return {allowance[1], RECHECK_MS}
      end
    else
      unreadable_refusal = {allowance[1], RECHECK_MS, unreadable:sub(1, MARKED_VERSION_BYTES)}
      keep_unreadable(index, allowance[1], action)
    end
  end
  -- An unreadable bucket may have no room, so new jobs wait until `remove_idle` deletes it. Running ones keep the others.
  local refusal = is_new_job and unreadable_refusal
    or (is_new_job or action == 'resume') and find_refusal(action, entries, permit, depth)
  for _, entry in ipairs(entries) do
    local is_freed
    if action == 'contend' then
      entry.bucket[CONTENDED_UNTIL] = math.max(entry.bucket[CONTENDED_UNTIL], now + RECHECK_MS)
    elseif entry.concurrency == 0 then
      is_freed = use_rate(action, entry, reservation, refusal)
    else
      is_freed = use_concurrency(action, entry.bucket, permit, depth, reservation, refusal)
    end
    if is_freed and entry.bucket[CONTENDED_UNTIL] > now and redis.call('ZCARD', freed) < max_buckets then
      redis.call('ZADD', freed, 0, entry.name)
      redis.call('PEXPIRE', freed, RECHECK_MS)
    end
    if not refusal and is_start(action) then
      entry.bucket[WAS_ORDERED] = action == 'take-ordered'
      if entry.bucket[WAS_ORDERED] then
        entry.bucket[ORDERED_TURN_UNTIL] = 0
      end
    end
    save(hash, index, entry)
  end
  local last_idle_at = redis.call('ZRANGE', index, -1, -1, 'WITHSCORES')[2]
  if last_idle_at then
    local ttl = format_int(math.max(1, last_idle_at - now))
    redis.call('PEXPIRE', hash, ttl)
    redis.call('PEXPIRE', index, ttl)
  end
  return refusal or action == 'renew' and unreadable_refusal or {}
end)

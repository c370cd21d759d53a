-- Detects a deadlock of parents, whose children's results fill the storage quota that their other children wait for.
--
-- The quota holds ten results, and two parents each need eight and have five. Neither can finish, and a waiting parent
-- keeps its results from expiring. So the younger parent fails, its results expire, and the older one can finish.
--
-- A parent is *blocked* if none of its children is working, and one waits for room or is a blocked parent itself.
-- KEYS: the hash of blocked parents: "<parent's ID> <called service>/<caller>" to
--   "<held bytes> <needed bytes> <parent's creation time> <expiry time>".
--   Then this parent's verdict: "<held bytes> <since when it has been the one to fail>".
-- ARGS: the parent's ID, its creation time, {history, held bytes, needed bytes} for each service of its children, the IDs
--   of the children that wait for their own, the TTL of these entries, how long a deadlock must last, the quota before
--   scaling.
-- Returns: {whether it is blocked, whether no blocked parent can continue and it is the youngest that holds results}.
local MAX_ENTRIES = 10000
local VERDICT_TTL_MS = 3600000 -- it outlasts the parent's attempt, which may end in a deferral

local function read_entries(key)
  local fields = read_shared_hash(key, MAX_ENTRIES)
  local entries = {}
  for i = 1, #fields, 2 do
    local id, history = fields[i]:match('^(%S+) (%S+)$')
    local held, needed, created_ms, expires_ms = fields[i + 1]:match('^(%d+) (%d+) (%d+) (%d+)')
    if id and (parse_count(expires_ms) or 0) > started_ms then
      local age = created_ms .. id
      entries[#entries + 1] = {id = id, history = history, held = tonumber(held), needed = tonumber(needed), age = age}
    else
      redis.call('HDEL', key, fields[i])
    end
  end
  return entries
end

local function are_all_blocked(key, ids)
  local is_blocked = {}
  for _, entry in ipairs(read_entries(key)) do
    is_blocked[entry.id] = true
  end
  for _, id in ipairs(ids) do
    if not is_blocked[id] then
      return false
    end
  end
  return true
end

-- Returns whether the verdict has lasted for `min_ms`, during which the parent has got no further result.
local function confirm_verdict(key, held_bytes, min_ms)
  local held, since = (read_shared('GET', key) or ''):match('^(%d+) (%d+)')
  local since_ms = parse_count(held) == held_bytes and parse_count(since) or started_ms
  redis.call('SET', key, format_int(held_bytes) .. ' ' .. format_int(since_ms), 'PX', VERDICT_TTL_MS)
  return started_ms >= since_ms + min_ms
end

-- Returns the ID of the youngest parent that holds results if no blocked parent can continue, and otherwise nil.
local function find_victim(entries, limit)
  -- All other results expire by themselves. Pinned responses stay until their parents have succeeded.
  local lasting_bytes = get_plausible_bytes(RESERVED_BYTES)
  local held_by_history = {}
  local youngest
  local is_room_needed = false
  for _, entry in ipairs(entries) do
    lasting_bytes = lasting_bytes + entry.held
    is_room_needed = is_room_needed or entry.needed > 0
    held_by_history[entry.history] = (held_by_history[entry.history] or 0) + entry.held
    if entry.held > 0 and (not youngest or entry.age > youngest.age) then
      youngest = entry
    end
  end
  for _, entry in ipairs(entries) do
    local own_bytes = held_by_history[entry.history]
    local room = math.max(get_share_room(own_bytes, lasting_bytes, limit), get_guaranteed_bytes(limit) - own_bytes)
    if 0 < entry.needed and entry.needed <= room then
      return nil
    end
  end
  return is_room_needed and youngest and youngest.id
end

local replies = for_each_item(2, 7, function(key_offset, arg_offset)
  local key, verdict_key = unpack(KEYS, key_offset + 1, key_offset + 2)
  local id, created_ms, histories, child_ids, ttl_ms, min_ms, limit = unpack(ARGS, arg_offset + 1, arg_offset + 7)
  if #child_ids > 0 and not are_all_blocked(key, child_ids) then
    return {false, false}
  end
  local held_bytes = 0
  for _, item in ipairs(histories) do
    held_bytes = held_bytes + item[2]
    local words = {format_int(item[2]), format_int(item[3]), format_int(created_ms), format_int(started_ms + ttl_ms)}
    call_shared('HSET', key, id .. ' ' .. item[1], table.concat(words, ' '))
  end
  redis.call('PEXPIRE', key, format_int(ttl_ms))
  if find_victim(read_entries(key), limit) ~= id then
    redis.call('DEL', verdict_key)
    return {true, false}
  end
  return {true, confirm_verdict(verdict_key, held_bytes, min_ms)}
end)
save_counters()
return replies

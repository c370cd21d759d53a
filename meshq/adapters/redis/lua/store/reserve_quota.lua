-- Take room for something that is kept, or give it back. ARGS: the amount (negative to give back), for how long, how much there
-- may be in all. Replies whether there was room. The first key counts all there is, the second what one service has: that has a
-- share, by the rule of core/delivery/idempotency.py (has_room). Where there are no shares both are the same.
--
-- Counted by a window: what is kept is entered under the ten minutes in which its time ends, and those that have passed are
-- taken off. So it counts as kept up to ten minutes longer than it is, and never less; what was entered by somebody who was
-- broken off before keeping it counts for its whole time. The key is a hash: <n> what ends in the n-th ten minutes since 1970,
-- `total` their sum, `first` an n before which there is none.
local PART = 600000
local SHARE = 3
local present = now()
local rolled = {}

local function roll(key)
  local current = math.floor(present / PART)
  local first = tonumber(redis.call('HGET', key, 'first') or 0)
  if first < current then
    local fields = redis.call('HGETALL', key)
    for i = 1, #fields, 2 do
      local part = tonumber(fields[i])
      if part and part < current then
        redis.call('HINCRBY', key, 'total', int(-tonumber(fields[i + 1])))
        redis.call('HDEL', key, fields[i])
      end
    end
    redis.call('HSET', key, 'first', int(current))
  end
  rolled[key] = true
end

local function held(key)
  if not rolled[key] then
    roll(key)
  end
  return tonumber(redis.call('HGET', key, 'total') or 0)
end

local function add(key, amount, keep)
  redis.call('HINCRBY', key, 'total', int(amount))
  redis.call('HINCRBY', key, int(math.floor((present + keep) / PART)), int(amount))
end

return each(2, 3, function(k, a)
  local whole, own, amount = KEYS[k + 1], KEYS[k + 2], ARGS[a + 1]
  local free = ARGS[a + 3] - held(whole) - amount
  if amount > 0 and (free < 0 or (own ~= whole and held(own) + amount > SHARE * free)) then
    return false
  end
  add(whole, amount, ARGS[a + 2])
  if own ~= whole then
    held(own)
    add(own, amount, ARGS[a + 2])
  end
  return true
end)

-- Common to every script of the store: one call does the same to many items, because a round trip costs far more than an item.
-- KEYS holds the keys of each item, one item after the other, and ARGS likewise their arguments, which come as one msgpack
-- array: a client in Python writes that far faster than so many strings. `one` gets how many keys and arguments come before
-- its own; its replies go back as one msgpack array. The keys of a call share one hash slot. Times are milliseconds, and this
-- server's.

local ARGS = cmsgpack.unpack(ARGV[1])

local function each(keys, args, one)
  local replies = {}
  for i = 0, #KEYS / keys - 1 do
    replies[i + 1] = one(i * keys, i * args)
  end
  return cmsgpack.pack(replies)
end

local function now()
  local time = redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end

-- tostring() would round a time.
local function int(number)
  return string.format('%.0f', number)
end

-- What is known of an idempotency key: `<digest> <owner> <when its claim ends>` while it is being handled, then
-- `<digest>=<status><answer>`, without the answer where that was not kept. KEYS of an item: of the key, and of it with this digest
-- alone, where it is known if it covers each digest by itself; it may be used both ways, so both are looked at. ARGS: digest, whether
-- it covers each, owner. Returns where it is, or would be; if it is there, the digest; then either the owner and the end, or false and
-- the rest.
local function find(k, a)
  local name, digest = KEYS[k + 2], ARGS[a + 1]
  local known = redis.call('GET', name)
  if not known then
    known = redis.call('GET', KEYS[k + 1])
    if ARGS[a + 2] and not (known and known:sub(1, #digest) == digest) then
      return name
    end
    name = KEYS[k + 1]
  end
  if not known then
    return name
  end
  local claimed, owner, ends = known:match('^(%w+) (%S+) (%d+)$')
  if claimed then
    return name, claimed, owner, tonumber(ends)
  end
  local done, rest = known:match('^(%w+)=(.*)$')
  return name, done, false, rest
end

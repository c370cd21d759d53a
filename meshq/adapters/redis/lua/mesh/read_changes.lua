-- ARGV epoch, random (for the first, and for a change), how long one may take to look at the leases, service ('' for none), base, a key
-- of leases that no service has: who may write there may do it for all, and looks at the leases of all.
-- A service that is not known here although it renews was lost with the last writes before a failover: then it is a change.
-- `base` is '-', or the id of the last picture of who asks ('' for none), then its epoch and whether all is to be read again: what is to
-- be read to have the present one. If that change is not in the log, though older ones are, it was lost.
-- Replies {now, id of the last change, epoch, whether nobody is given up, milliseconds until leases are to be looked at (0: now, by
-- who asked, -1: never, or when others do), whether it is all services (2: there are more), what, whether who asked looks at leases}.
begin(ARGV[1])
if ARGV[4] ~= '' and redis.call('SISMEMBER', SERVICES, ARGV[4]) == 0 then
  note('found', ARGV[4], ARGV[2])
  look_by(NOW)
end

local sweep = number('sweep')
if sweep and sweep > NOW + LONGEST or not sweep and redis.call('EXISTS', SERVICES) == 1 then
  sweep = NOW
end
local left = sweep and math.max(0, sweep - NOW) or -1
local looks = redis.acl_check_cmd('ZADD', ARGV[6], 0, '') and 1 or 0
if left == 0 and looks == 0 then
  left = -1
elseif left == 0 then -- whoever takes too long loses the turn to the next
  redis.call('HSET', STATE, 'sweep', int(NOW + ARGV[3]))
  redis.call('HDEL', STATE, 'lowered')
end

local MOST = 1000 -- changes that are gone through; with more, all is read
local SERVED = 10000 -- services that one picture shows
local WORD = 200 -- bytes of <service>/<id>, at the most
local base, whole, what = ARGV[5], 1, {}
if base ~= '-' then
  local count = ARGV[8] == '0' and MOST or 1
  local changes = base ~= '' and redis.call('XRANGE', LOG, base, '+', 'COUNT', count) or {}
  local there, same = changes[1] and changes[1][1] == base, redis.call('HGET', STATE, 'epoch') == ARGV[7]
  if same and not there and base ~= '' then
    local oldest = redis.call('XRANGE', LOG, '-', '+', 'COUNT', 1)[1]
    if oldest and tonumber(string.match(oldest[1], '^%d+')) <= tonumber(string.match(base, '^%d+')) then
      lose(ARGV[1], ARGV[2])
    end
  end
  if there and same and ARGV[8] == '0' and #changes < MOST then
    whole = 0
    local seen = {}
    for i = 2, #changes do
      for name in string.gmatch(changes[i][2][4] or '', '%S+') do
        if #what == SERVED then
          break
        elseif not seen[name] and #name <= WORD then
          seen[name] = true
          what[#what + 1] = name
        end
      end
    end
  end
  if whole > 0 or #what == SERVED then
    local names = redis.call('SRANDMEMBER', SERVICES, SERVED)
    whole, what = #names < SERVED and 1 or 2, {}
    for _, name in ipairs(names) do
      if #name <= WORD then
        what[#what + 1] = name
      end
    end
  end
end
local holding = redis.call('HEXISTS', STATE, 'holding')
return {NOW, last(), redis.call('HGET', STATE, 'epoch'), holding, left, whole, what, looks}

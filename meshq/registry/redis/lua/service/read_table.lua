-- Reads a capture table, unless the reader has it already, and the endpoints of some services (put_endpoints.lua).
-- KEYS: see common.lua; KEYS[10] is the table.
-- ARGV: timestamp of the reader's copy; the services, or '*' for all; size limit of the reply.
-- Returns: the same format as snapshot.lua. In place of an unchanged table, it has only the timestamp.
local known_ms = ARGV[1]
local endpoints = {}
if ARGV[2] == '*' then
  endpoints = read_bounded_hash(INSTANCES, MAX_ENTRIES)
else
  for i = 2, #ARGV - 1 do
    local content = redis.call('HGET', INSTANCES, ARGV[i])
    if content then
      endpoints[#endpoints + 1] = ARGV[i]
      endpoints[#endpoints + 1] = content
    end
  end
end
local is_unchanged = redis.call('GETRANGE', POLICY, 0, #known_ms) == known_ms .. ' '
return pack_reply({NOW, endpoints, {}, {}, {}, is_unchanged and known_ms or redis.call('GET', POLICY), {}})

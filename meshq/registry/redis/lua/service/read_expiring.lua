-- Lists the unexpired entries that put_expiring.lua has written.
-- KEYS: only the hash.
-- ARGV: size limit of the reply.
-- Returns: msgpack of a flat list of fields and values.
local entries = read_bounded_hash(KEYS[1], MAX_ENTRIES)
local live_entries = {}
for i = 1, #entries, 2 do
  local expires_ms = string.match(entries[i + 1], '^(%d+) ')
  if expires_ms and NOW < tonumber(expires_ms) then
    live_entries[#live_entries + 1] = entries[i]
    live_entries[#live_entries + 1] = string.sub(entries[i + 1], #expires_ms + 2)
  end
end
return pack_reply(live_entries)

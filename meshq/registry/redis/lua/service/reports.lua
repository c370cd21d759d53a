-- Lists the load reports of instances that are not evicted, and subscriptions' stream replay progress.
-- KEYS: see common.lua.
-- ARGV: size limit of the reply.
-- Returns: msgpack of a flat list of fields and values from the hash `reports`.
local entries = read_bounded_hash(REPORTS, MAX_ENTRIES)
local reports = {}
for i = 1, #entries, 2 do
  if string.sub(entries[i], 1, 1) == ':' or redis.call('ZSCORE', LEASES, entries[i]) then
    reports[#reports + 1] = entries[i]
    reports[#reports + 1] = entries[i + 1]
  end
end
return pack_reply(reports)

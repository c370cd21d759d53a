-- Sets or removes the route policy, or restores it and the major versions after data loss.
-- A restored policy never overwrites a newer one.
-- KEYS: see common.lua; KEYS[10] is the route policy.
-- ARGV: the policy as JSON ('' to remove it); its timestamp ('' for now, the original time when restoring, 0 to leave
--   the policy unchanged); then pairs of major version and full version to restore.
-- Returns: {now, whether the change must be logged}.
local policy, restored_ms = unpack(ARGV, 1, 2)
local stored_ms = tonumber(string.match(redis.call('GET', POLICY) or '', '^%d+')) or 0
local updated_ms = tonumber(restored_ms) or math.max(NOW, stored_ms + 1)
if updated_ms > stored_ms then
  redis.call('SET', POLICY, format_int(updated_ms) .. ' ' .. policy)
  mark_unreported('')
end
for i = 3, #ARGV, 2 do
  if redis.call('HSETNX', SERVICE_INFO, ARGV[i], ARGV[i + 1]) == 1 then
    mark_unreported('')
  end
end
return {NOW, is_unreported('')}

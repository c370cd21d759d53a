-- Stores the response for an idempotency key.
-- KEYS: as for claim_key.lua.
-- ARGS: those of find_claim(), then status, response ('' to store only the status), TTL.
-- Returns: true if stored, false if another request holds the key or it is already completed.
return for_each_item(3, 6, function(key_offset, arg_offset)
  local key, digest, owner = find_claim(key_offset, arg_offset)
  if digest and (digest ~= ARGS[arg_offset + 1] or owner ~= ARGS[arg_offset + 3]) then
    return false
  end
  local value = ARGS[arg_offset + 1] .. '=' .. ARGS[arg_offset + 4] .. ARGS[arg_offset + 5]
  redis.call('SET', key, value, 'PX', ARGS[arg_offset + 6])
  return true
end)

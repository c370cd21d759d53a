-- Releases the claim on an idempotency key without storing a response.
-- KEYS: as for claim_key.lua.
-- ARGS: those of find_claim(), then the retry state for the next attempt ('' for none) and its TTL.
-- Returns: whether this owner held the claim.
return for_each_item(3, 5, function(key_offset, arg_offset)
  local key, digest, owner = find_claim(key_offset, arg_offset)
  local is_owner = digest == ARGS[arg_offset + 1] and owner == ARGS[arg_offset + 3]
  if is_owner then
    redis.call('DEL', key)
    if ARGS[arg_offset + 4] ~= '' then
      redis.call('SET', KEYS[key_offset + 3], ARGS[arg_offset + 4], 'PX', ARGS[arg_offset + 5])
    end
  end
  return is_owner
end)

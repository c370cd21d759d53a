-- Reads a set whose members expire.
-- KEYS: as for add_member.lua.
-- ARGS: none.
-- Returns: the members that have not expired.
return for_each_item(1, 0, function(key_offset)
  return redis.call('ZRANGEBYSCORE', KEYS[key_offset + 1], '(' .. format_int(now_ms()), '+inf')
end)

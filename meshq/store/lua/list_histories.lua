-- Lists the job histories.
-- KEYS: as for report_history.lua.
-- ARGS: none.
-- Returns: the name of each history.
return for_each_item(1, 0, function(key_offset)
  return read_shared('HKEYS', KEYS[key_offset + 1]) or {}
end)

-- Tells the waiters of a history that results have been stored. All items of a call become one entry.
-- KEYS: the history's stream of changes.
-- ARGS: the job's ID.
-- Returns: true.
announce_changes(KEYS[1], ARGS, {})
return for_each_item(1, 1, function()
  return true
end)

-- Tells the waiters of a history that results have been stored. All items of a call become one entry.
-- KEYS: the history's streams of changes and of outcomes.
-- ARGS: the job's ID.
-- Returns: true.
announce(KEYS[1], ARGS)
announce(KEYS[2], ARGS)
return for_each_item(2, 1, function()
  return true
end)

-- Prelude of the scripts that notify the waiters of jobs. The constants come from job_prelude.py.
local CHANGES_TTL_MS = '60000' -- a waiter has polled long before this

-- Appends one entry to a stream of a history (`JobChanges` in core/jobs.py).
local function announce(key, ids)
  if #ids == 0 then
    return
  end
  local tags = {}
  for i, id in ipairs(ids) do
    tags[i] = id:sub(-CHANGE_TAG_LENGTH)
  end
  -- The history's other service can make the stream unusable, which must not fail the write.
  redis.pcall('XADD', key, 'MAXLEN', '~', MAX_CHANGE_ENTRIES, '*', 'tags', table.concat(tags, ' '))
  redis.call('PEXPIRE', key, CHANGES_TTL_MS)
end


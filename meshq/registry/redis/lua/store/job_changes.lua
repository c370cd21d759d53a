-- Prelude of the scripts that notify the waiters of jobs. The constants come from job_prelude.py.
local CHANGES_TTL_MS = '60000' -- a waiter has polled long before this

local function join_tags(ids)
  local tags = {}
  for i, id in ipairs(ids) do
    tags[i] = id:sub(-CHANGE_TAG_LENGTH)
  end
  return table.concat(tags, ' ')
end

-- Appends one entry to a history's stream of changes (`JobChanges` in core/jobs.py).
local function announce_changes(key, outcome_ids, other_ids)
  if #outcome_ids + #other_ids > 0 then
    -- The history's other service can make the stream unusable, which must not fail the write.
    redis.pcall('XADD', key, 'MAXLEN', '~', MAX_CHANGE_ENTRIES, '*',
      'outcomes', join_tags(outcome_ids), 'others', join_tags(other_ids))
    redis.call('PEXPIRE', key, CHANGES_TTL_MS)
  end
end


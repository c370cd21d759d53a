-- The success of an idempotency key (`KeySuccess` in core/jobs/keys.py), which outlasts the record of its job.
--
-- Its entry is "<expiry> <end of the job> <status> <job ID> <hash of the credentials>". It expires KEY_TTL_MS after the
-- job has ended and its last submission is due. Until a job succeeds, a delayed submission's entry has only the expiry.

local function read_key_entry(command, job)
  if not job.key_entry then
    local key = job.prefix .. 'key:' .. command.key
    local expires_ms, success = (call_shared('GET', key) or ''):match('^(%d+)(.*)')
    job.key_entry = {key = key, expires_ms = parse_count(expires_ms) or 0, success = success or ''}
    job.key_entry.finished_ms = parse_count(job.key_entry.success:match('^ (%d+)'))
  end
  return job.key_entry
end

local function write_key_entry(entry, expires_ms, success)
  expires_ms = math.max(entry.expires_ms, expires_ms)
  if expires_ms > now and (expires_ms ~= entry.expires_ms or success ~= entry.success) then
    redis.call('SET', entry.key, format_int(expires_ms) .. success, 'PX', format_int(expires_ms - now))
  end
end

-- Whether the command's message was sent before the key of a succeeded job expired. A replay is no duplicate.
local function is_duplicate(command, job)
  local finished_ms = command.key ~= '' and command.replays == 0 and read_key_entry(command, job).finished_ms
  return finished_ms and command.created_ms < finished_ms + KEY_TTL_MS
end

-- A submission after the key's expiry is new work, which an earlier success must not end.
local function note_keyed_submission(command, job)
  if command.key == '' or command.replays > 0 then
    return
  end
  local entry = read_key_entry(command, job)
  if entry.expires_ms > 0 or (command.due_ms > now and get_memory().fill < BACKLOG_FILL) then
    local expires_ms = math.max(command.created_ms, command.due_ms) + KEY_TTL_MS
    write_key_entry(entry, expires_ms, is_duplicate(command, job) and entry.success or '')
  end
end

local function note_keyed_success(record, report, job)
  local words = {'', format_int(record[FINISHED_MS]), format_int(record[STATUS]), job.id, report.credentials_hash}
  write_key_entry(read_key_entry(report, job), record[FINISHED_MS] + KEY_TTL_MS, table.concat(words, ' '))
end


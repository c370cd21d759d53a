-- Keeps an older job with a unique key from starting after a newer one. If the `replace` that cancels "index revision
-- 12" is lost, that job could run after "index revision 14", and overwrite its work.
--
-- So beside the entry of replace.lua, the key has one with the ID of its latest job that has started. A replacement can
-- be lost, but this entry is written with the start, and messages carry their key.

local function set_uniqueness(record, command)
  if command.unique then
    record[UNIQUE_KEY], record[UNIQUE_ORDER] = unpack(command.unique)
  end
end

-- Whether a job was sent after another. If they come from different sidecars, only their clocks can tell.
local function is_later(record, other, tolerance_ms)
  local sender, number = record[UNIQUE_ORDER]:match('^(%x+):(%d+)$')
  local other_sender, other_number = other[UNIQUE_ORDER]:match('^(%x+):(%d+)$')
  if sender and sender == other_sender then
    return tonumber(number) > tonumber(other_number)
  end
  return record[CREATED_MS] > other[CREATED_MS] + tolerance_ms
end

-- Returns the ID and the record of the latest job with this one's unique key that has started, unless that is this job.
local function find_latest_start(record, job)
  local id = call_shared('GET', get_latest_start_key(job.prefix, record))
  local value = id and id ~= job.id and read_value(job.prefix .. id)
  return id, value and decode_record(value)
end

-- Returns the job's record with the ID of a later job that has started, or nil if there is no such job.
local function find_replacement(stored, command, job)
  local _, _, is_forced = unpack(command.unique or {})
  if is_forced or not (command.unique or (stored and stored[UNIQUE_KEY] ~= '')) then
    return nil
  end
  local record = stored and {unpack(stored)} or create_record(command)
  set_uniqueness(record, command)
  local id, latest = find_latest_start(record, job)
  if not latest then
    return nil
  end
  -- A job that has a successor gives way in case of doubt. Any other may be the latest, and must not be lost.
  local has_successor = record[REPLACED_BY] ~= ''
  if is_later(latest, record, MAX_REORDER_MS) or (has_successor and not is_later(record, latest, MAX_REORDER_MS)) then
    record[REPLACED_BY] = has_successor and record[REPLACED_BY] or id
    return record
  end
end

local function note_unique_start(record, job)
  if record[UNIQUE_KEY] == '' then
    return
  end
  local _, latest = find_latest_start(record, job)
  if not latest or not is_later(latest, record, 0) then
    redis.call('SET', get_latest_start_key(job.prefix, record), job.id, 'PX', job.limits.unfinished_ttl_ms)
  end
end


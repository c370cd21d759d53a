-- Appends a batch to the output of a running job (job/output.lua), and notifies its readers.
-- KEYS: the job's record, its history's stream of changes.
-- ARGS: the job's change tag, an `OutputBatch` of core/jobs/output.py, {bytes, until when} of newly reserved quota, and
--   the TTL of an unfinished job's record.
-- Returns: {status, detail, the changes for adjust_quota.lua}. The status is an `AppendOutcome`; or 'unreadable', with the
--   start of the state; or 'reserve', with {bytes, until when} of the quota that the call must be repeated with.
local PAGE_BYTES = 512 -- a shorter page also takes the next batch
local FIELD_OVERHEAD_BYTES = 64
local KEY_OVERHEAD_BYTES = 512
local MIN_SPARE_BYTES = 1024 -- quota is reserved ahead, so that most appends need one round trip
local changed_tags = {} -- by stream

-- Empty data stands for a reset.
local function format_entry(part, data)
  return '{"part":' .. part .. (data == '' and ',"reset":true' or ',"data":' .. data) .. '}\n'
end

-- Returns the batch as lines, and the fields of the parts that the attempt writes to for the first time with their size.
local function format_batch(key, entries, attempt)
  local lines, new_fields, field_bytes, is_seen = {}, {}, 0, {}
  for _, entry in ipairs(entries) do
    local part, data = unpack(entry)
    if not is_seen[part] then
      is_seen[part] = true
      local writer = key and redis.call('HGET', key, 'part:' .. part)
      if writer ~= attempt then
        new_fields[#new_fields + 1] = 'part:' .. part
      end
      if not writer then
        field_bytes = field_bytes + #part + FIELD_OVERHEAD_BYTES
      elseif writer ~= attempt and data ~= '' then
        lines[#lines + 1] = format_entry(part, '')
      end
    end
    lines[#lines + 1] = format_entry(part, data)
  end
  return table.concat(lines), new_fields, field_bytes
end

-- Returns a status and its detail. `reserved` is emptied if the output takes over that quota.
local function append(record_key, batch, reserved, ttl_ms, changes)
  local entries, batch_key, acquired_ms, fresh_replay_ms = unpack(batch)
  local value = read_value(record_key)
  local record = value and decode_record(value)
  if not record or record[LEASE_UNTIL_MS] == 0 or record[ACQUIRED_MS] ~= acquired_ms then
    return 'not-holder'
  end
  local key = record_key .. OUTPUT_SUFFIX
  local state, unreadable = read_output_state(key)
  if not record[HAS_OUTPUT] then -- an older release may have restarted the job
    delete_output(key, state, changes)
    state = nil
  elseif unreadable then
    return 'unreadable', unreadable
  elseif state and state.batch_key == batch_key then
    return 'appended'
  end
  local is_new = not state
  local attempt = format_int(acquired_ms)
  local lines, new_fields, field_bytes = format_batch(not is_new and key, entries, attempt)
  state = state or {
    started_ms = now_ms(),
    fresh_replay_ms = fresh_replay_ms,
    pages = 0,
    bytes = KEY_OVERHEAD_BYTES,
    charged_bytes = 0,
    charged_until_ms = get_charge_end(record, now_ms()),
  }
  local page = not is_new and redis.call('HGET', key, format_int(state.pages))
  if not page or #page >= PAGE_BYTES then
    page = ''
    state.pages = state.pages + 1
    field_bytes = field_bytes + FIELD_OVERHEAD_BYTES
  end
  state.bytes = state.bytes + #lines + field_bytes
  local reserved_bytes, reserved_until_ms = unpack(reserved)
  if state.bytes > MAX_OUTPUT_BYTES then
    return 'too-large'
  elseif state.bytes > state.charged_bytes + reserved_bytes then
    local wanted_bytes = math.min(state.bytes + math.max(MIN_SPARE_BYTES, math.floor(state.bytes / 4)), MAX_OUTPUT_BYTES)
    return 'reserve', {wanted_bytes - state.charged_bytes, state.charged_until_ms}
  end
  if reserved_until_ms ~= state.charged_until_ms then
    add_quota_change(changes, -reserved_bytes, reserved_until_ms)
    add_quota_change(changes, reserved_bytes, state.charged_until_ms)
  end
  reserved[1] = 0
  state.charged_bytes = state.charged_bytes + reserved_bytes
  state.batch_key = batch_key
  redis.call('HSET', key, format_int(state.pages), page .. lines)
  for _, field in ipairs(new_fields) do
    redis.call('HSET', key, field, attempt)
  end
  write_output_state(key, state)
  if is_new then
    record[HAS_OUTPUT] = true
    redis.call('SET', record_key, cmsgpack.pack(record), 'PX', format_int(ttl_ms))
    redis.call('PEXPIRE', key, format_int(ttl_ms))
  end
  return 'appended'
end

local replies = for_each_item(2, 4, function(key_offset, arg_offset)
  local record_key, stream = unpack(KEYS, key_offset + 1, key_offset + 2)
  local tag, batch, reserved, ttl_ms = unpack(ARGS, arg_offset + 1, arg_offset + 4)
  local changes = {}
  local status, detail = append(record_key, batch, reserved, ttl_ms, changes)
  add_quota_change(changes, -reserved[1], reserved[2])
  if status == 'appended' then
    changed_tags[stream] = changed_tags[stream] or {}
    table.insert(changed_tags[stream], tag)
  end
  return {status, detail or false, changes}
end)
for stream, tags in pairs(changed_tags) do -- as `announce` in update_jobs.lua
  redis.pcall('XADD', stream, 'MAXLEN', '~', MAX_CHANGE_ENTRIES, '*', 'tags', table.concat(tags, ' '))
  redis.call('PEXPIRE', stream, CHANGES_TTL_MS)
end
return replies

-- A job's output (docs/internals/job-output.md), which is a hash under its record's key with OUTPUT_SUFFIX. It exists only
-- if the record has HAS_OUTPUT, so other jobs need no access to it.
--
-- Fields: <n>, the n-th page of entries, one on each line; `part:<name as JSON>`, the attempt that last wrote to a part;
-- and `state`, which has the OUTPUT_NUMBERS and the key of the latest batch, as words.
local OUTPUT_NUMBERS = {'started_ms', 'fresh_replay_ms', 'pages', 'bytes', 'charged_bytes', 'charged_until_ms'}
local CHARGE_STEP_MS = 600000 -- charges end at multiples of this, so that few writes have to move one
local RUNNING_CHARGE_MS = 3600000
local IDLE_CHARGE_MS = 24 * 3600000
local MAX_CHARGE_MS = 7 * 24 * 3600000 -- see MAX_RESULT_BUCKETS in quota.lua

-- Returns nil if there is no output, and false and the stored value if it is unreadable.
local function read_output_state(key)
  local value = redis.pcall('HGET', key, 'state')
  if type(value) == 'table' then
    return false, '?'
  elseif not value then
    return nil
  end
  local next_word = value:gmatch('%S+')
  local state = {}
  for _, name in ipairs(OUTPUT_NUMBERS) do
    state[name] = parse_count(next_word())
    if not state[name] then
      return false, value:sub(1, MARKED_VERSION_BYTES)
    end
  end
  state.batch_key = next_word() or '-'
  return state
end

local function write_output_state(key, state)
  local words = {}
  for i, name in ipairs(OUTPUT_NUMBERS) do
    words[i] = format_int(state[name])
  end
  redis.call('HSET', key, 'state', table.concat(words, ' ') .. ' ' .. state.batch_key)
end

-- The quota's counters are in another hash slot, so a script only lists their `changes` for adjust_quota.lua.
local function add_quota_change(changes, bytes, until_ms)
  if bytes ~= 0 then
    changes[#changes + 1] = {bytes, until_ms}
  end
end

local function move_output_charge(state, bytes, until_ms, changes)
  add_quota_change(changes, -state.charged_bytes, state.charged_until_ms)
  add_quota_change(changes, bytes, until_ms)
  state.charged_bytes = bytes
  state.charged_until_ms = until_ms
end

-- Returns until when an unfinished job's output is charged: until well after the next write of its record is expected.
local function get_charge_end(record, time_ms)
  local until_ms = time_ms + RUNNING_CHARGE_MS
  if record[LEASE_UNTIL_MS] == 0 then
    until_ms = math.min(math.max(time_ms, record[DUE_MS]) + IDLE_CHARGE_MS, time_ms + MAX_CHARGE_MS)
  end
  return math.ceil(until_ms / CHARGE_STEP_MS) * CHARGE_STEP_MS
end

local function delete_output(key, state, changes)
  redis.call('DEL', key)
  if state then
    move_output_charge(state, 0, 0, changes)
  end
end


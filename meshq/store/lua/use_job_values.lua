-- Applies a command of core/jobs/values.py to a job's values.
-- KEYS: the job's hash, which only the called service can access. Its fields are:
--   <name>       a value as JSON, or its placeholder while only the job's timer has it
--   @<name>      "<timeout> <start>" of the wait for that value
--   #bytes       the size of those fields
--   #copy        the message that wakes the job
--   #names       the names that it waits for, between spaces
--   #suspended   the run and the attempt of its timer
--   #run:<run>   the lowest attempt of that run whose message is not stale
--   #last        when the last of its timers is due
--   #woken       set if a copy was published, so that a timer remains
--   #opened      the `JobRecord.opened_ms` of the work that the fields belong to
--   #resumed     set once an attempt has used the values, so that the job's end will delete them
--   #ended       set if the job has ended, and the hash remains only for its stale timers
-- ARGS: the command, the size limit of the fields, the TTL.
-- Returns: {a `ValuesStatus` or 'full', a flat list of fields, the copy or false}.
local FIELD_OVERHEAD_BYTES = 8 -- in the timer's header
local SETTLED_TTL_MS = 3600000 -- how long the mark of an ended job outlasts its last timer
local EARLY_TIMER_MS = 60000 -- the broker's clock can run ahead
local ROUNDING_MS = 10 -- a timer that is due with its timeout must not find the job still waiting
local ENDED_ATTEMPT = 1e9
local now = now_ms()
local key, is_changed
local apply = {}

local function get(name)
  return redis.call('HGET', key, name)
end

local function set(name, text)
  redis.call('HSET', key, name, text)
  is_changed = true
end

local function raise(name, number)
  set(name, format_int(math.max(tonumber(get(name) or 0), number)))
end

local function is_placeholder(text)
  return text:sub(1, 1) == '#'
end

local function get_size(name, text)
  return text and FIELD_OVERHEAD_BYTES + #name + (tonumber(text:match('^#(%d+)')) or #text) or 0
end

local function get_total_size()
  return tonumber(get('#bytes') or 0)
end

-- Writes a value or a timeout, or deletes it if `text` is nil.
local function set_field(name, text, old_text)
  set('#bytes', format_int(get_total_size() + get_size(name, text) - get_size(name, old_text)))
  if text then
    set(name, text)
  else
    redis.call('HDEL', key, name)
  end
end

local function read_fields()
  local stored = redis.call('HGETALL', key)
  local fields = {}
  for i = 1, #stored, 2 do
    fields[stored[i]] = stored[i]:sub(1, 1) ~= '#' and stored[i + 1] or nil
  end
  return fields
end

local function delete_fields()
  for name in pairs(read_fields()) do
    redis.call('HDEL', key, name)
  end
  redis.call('HDEL', key, '#bytes')
end

-- Returns a value. A timeout writes null, so it competes with a signal like any other write, and only one of them wins.
local function settle(name, text, timeout)
  if timeout and (text or tonumber(timeout:match('^%d+')) <= now + ROUNDING_MS) then
    set_field('@' .. name, nil, timeout)
    if not text then
      set_field(name, 'null')
    end
    return text or 'null'
  end
  return text
end

local function list_fields()
  local fields = read_fields()
  local list = {}
  local function append(name, text)
    list[#list + 1], list[#list + 2] = name, text
  end
  for name, text in pairs(fields) do
    local awaited = name:match('^@(.+)')
    local value = awaited and settle(awaited, fields[awaited], text)
    if not value then
      append(name, text)
    elseif not fields[awaited] then
      append(awaited, value)
    end
  end
  return list
end

-- A job with an idempotency key can do new work under the same ID, which must not start with an earlier approval.
local function open(opened_ms)
  if tonumber(get('#opened') or opened_ms) < opened_ms then
    delete_fields()
    redis.call('HDEL', key, '#copy', '#names', '#suspended', '#resumed')
  end
  raise('#opened', opened_ms)
end

local function resume(resumption)
  open(resumption.opened_ms)
  set('#resumed', '1')
  for name, text in pairs(resumption.fields) do
    local stored = get(name)
    if not stored or is_placeholder(stored) then
      set_field(name, text, stored)
    end
  end
  redis.call('HDEL', key, '#copy', '#names', '#suspended', '#ended')
end

local function reply_with_copy(status)
  local copy = get('#copy')
  if not copy then
    return status
  end
  set('#woken', '1')
  return status, list_fields(), copy
end

function apply.load(load)
  if load.min_opened_ms > tonumber(get('#opened') or load.min_opened_ms) then
    return 'ok'
  end
  return 'ok', list_fields(), get('#copy')
end

function apply.takecopy()
  return reply_with_copy('ok')
end

function apply.put(put, max_bytes)
  local stored = settle(put.name, get(put.name), get('@' .. put.name))
  local status = (stored == put.text or stored == put.placeholder) and 'ok' or 'conflict'
  if not stored then
    if get_total_size() + get_size(put.name, put.text) > max_bytes then
      return 'too-large'
    elseif get_memory().fill > CHECKPOINTS_FILL then
      return 'full'
    end
    set_field(put.name, put.text)
    status = 'created'
  end
  if (get('#names') or ''):find(' ' .. put.name .. ' ', 1, true) then
    return reply_with_copy(status)
  end
  return status
end

function apply.suspend(suspend, max_bytes)
  local names = {}
  for name, timeout_ms in pairs(suspend.timeouts_ms) do
    names[#names + 1] = name
    if not get(name) and not get('@' .. name) then
      set_field('@' .. name, format_int(now + timeout_ms) .. ' ' .. format_int(now))
    end
  end
  local list = list_fields()
  if #names > 0 and get_total_size() > max_bytes then
    return 'too-large'
  end
  set('#suspended', suspend.run .. ' ' .. suspend.attempt)
  if suspend.copy == '' or get_memory().fill >= SHRINK_FILL then
    return 'no-copy', list
  end
  set('#copy', suspend.copy)
  set('#names', ' ' .. table.concat(names, ' ') .. ' ')
  return 'ok', list
end

function apply.confirm(confirm)
  if redis.call('EXISTS', key) == 0 then -- the job has ended in the meantime
    return 'ok'
  end
  raise('#run:' .. confirm.run, confirm.attempt)
  raise('#last', confirm.due_ms)
  if get('#suspended') == confirm.run .. ' ' .. confirm.attempt and not get('#copy') then
    for name, placeholder in pairs(confirm.placeholders) do
      set_field(name, placeholder, get(name))
    end
  end
  return 'ok'
end

local function expire_if_settled()
  if get('#ended') and get_total_size() == 0 and tonumber(get('#last') or 0) <= now + EARLY_TIMER_MS then
    redis.call('PEXPIRE', key, SETTLED_TTL_MS)
    is_changed = false
  end
end

function apply.verify(verify)
  if verify.attempt >= tonumber(get('#run:' .. verify.run) or 0) then
    return redis.call('EXISTS', key) == 1 and 'ok' or 'missing'
  end
  expire_if_settled()
  return 'stale'
end

-- Deletes a signal that has arrived after the job's end. One that came in time is either gone already, or the hash
-- still has #resumed, and `finish` is about to delete it.
function apply.retract(retract)
  local text = get(retract.name)
  if not text or get('#resumed') then
    return 'ok'
  end
  set_field(retract.name, nil, text)
  if get('#ended') then
    expire_if_settled()
  elseif get_total_size() == 0 then
    redis.call('DEL', key)
  end
  return 'stale'
end

local function has_other_value(names)
  local fields = read_fields()
  for _, name in ipairs(names) do
    fields[name] = nil
  end
  return next(fields) ~= nil
end

-- A job that was woken has left a timer in the broker, which can outlast the job's record.
function apply.finish(finish)
  if finish.moved_names and has_other_value(finish.moved_names) then
    set('#run:' .. finish.run, format_int(ENDED_ATTEMPT))
    return 'ok'
  elseif not get('#woken') then
    redis.call('DEL', key)
    return 'ok'
  end
  delete_fields()
  redis.call('HDEL', key, '#copy', '#names', '#suspended', '#opened', '#resumed')
  set('#run:' .. finish.run, format_int(ENDED_ATTEMPT))
  set('#ended', '1')
  expire_if_settled()
  return 'ok'
end

return for_each_item(1, 3, function(key_offset, arg_offset)
  local command, max_bytes, ttl_ms = unpack(ARGS, arg_offset + 1, arg_offset + 3)
  key, is_changed = KEYS[key_offset + 1], false
  if command.resumption then
    resume(command.resumption)
  elseif command.opened_ms then
    open(command.opened_ms)
  end
  local status, fields, copy = apply[command.type](command, max_bytes)
  if is_changed then
    redis.call('PEXPIRE', key, ttl_ms)
  end
  return {status, fields or {}, copy or false}
end)

-- Gives every error from a function a code that identifies its cause.
--
-- Redis reports a missing permission, an unknown command and a Lua error all as ERR, with wording that differs between
-- versions. No meshq function returns ERR, so ERR means that the function did not run.
--   NOPERM     the user lacks a permission
--   NOCOMMAND  the server lacks a command, or has disabled it
--   BADDATA    the keys hold data that meshq did not write
-- Other codes, such as OOM, come from Redis itself.

-- Replaces redis.call in all functions.
local function checked_call(...)
  local reply = redis.pcall(...)
  if type(reply) ~= 'table' or not reply.err then
    return reply
  end
  local command = {...}
  for i = 1, select('#', ...) do
    if type(command[i]) ~= 'string' and type(command[i]) ~= 'number' then
      error(reply.err, 0) -- a value was missing from the data, and acl_check_cmd would fail for that reason
    end
  end
  local is_known, is_allowed = pcall(redis.acl_check_cmd, ...)
  if not is_known then
    error('NOCOMMAND the command ' .. command[1] .. ' is unknown or disabled', 0)
  elseif not is_allowed then
    error('NOPERM no permissions to run ' .. command[1] .. (command[2] and ' ' .. command[2] or ''), 0)
  end
  error(reply.err, 0)
end

local function with_error_codes(body)
  return function(keys, args)
    local ok, result = pcall(body, keys, args)
    if ok then
      return result
    end
    local code = string.match(tostring(result), '^(%u+) ')
    local is_data_error = not code or code == 'ERR' or code == 'WRONGTYPE'
    return {err = (is_data_error and 'BADDATA ' or '') .. tostring(result)}
  end
end

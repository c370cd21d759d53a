-- Gives every error of a function a code that names its cause. Redis reports a missing permission, an unknown command and
-- a Lua error all as ERR, in words that differ between versions. No function returns ERR, so ERR means that it did not run.
--   NOPERM     the user lacks a permission
--   NOCOMMAND  the server lacks a command, or has disabled it
--   BADDATA    the keys hold something that meshq did not write
-- Other codes, such as OOM, are Redis's own.

-- Replaces redis.call in all functions.
local function checked_call(...)
  local reply = redis.pcall(...)
  if type(reply) ~= 'table' or not reply.err then
    return reply
  end
  local words = {...}
  for i = 1, select('#', ...) do
    if type(words[i]) ~= 'string' and type(words[i]) ~= 'number' then
      error(reply.err, 0) -- a value was missing from the data, and acl_check_cmd would fail for that reason
    end
  end
  local known, allowed = pcall(redis.acl_check_cmd, ...)
  if not known then
    error('NOCOMMAND the command ' .. words[1] .. ' is unknown or disabled', 0)
  elseif not allowed then
    error('NOPERM no permissions to run ' .. words[1] .. (words[2] and ' ' .. words[2] or ''), 0)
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
    local is_data = not code or code == 'ERR' or code == 'WRONGTYPE'
    return {err = (is_data and 'BADDATA ' or '') .. tostring(result)}
  end
end

-- The part of Redis's Lua API that meshq's functions use: https://redis.io/docs/latest/develop/programmability/lua-api/
-- Arguments: the source code of a function library, and the callbacks of functions.py.
-- Returns: the library's functions, by name.
local source, run_command, pack, unpack_all, unpack_limit = ...
local functions = {}

local function check_decoded(is_valid, ...)
  if not is_valid then
    error('Bad data format in input.')
  end
  return ...
end

redis = {pcall = run_command}

function redis.register_function(definition)
  functions[definition.function_name] = definition.callback
end

function redis.acl_check_cmd()
  return true
end

cmsgpack = {pack = pack}

function cmsgpack.unpack(data)
  return check_decoded(unpack_all(data))
end

function cmsgpack.unpack_limit(data, count, offset)
  return check_decoded(unpack_limit(data, count, offset))
end

-- As in Redis, a misspelt variable is an error.
local function reject_global(_, name)
  error("Script attempted to access nonexistent global variable '" .. name .. "'", 2)
end
setmetatable(_G, {__index = reject_global, __newindex = reject_global})

assert(loadstring(source, '@user_function'))()
return functions

-- Runs the scripts of one directory. Redis offers no standard library while it loads a library, so they are defined at
-- the first call.
--
-- `define` returns a function that receives each call's keys and arguments, and the scripts by name. A script may return
-- a function instead of a reply, which then serves this call and all later ones. A large script thereby creates its
-- closures only once, but must reset its state in each call.
local function define_scripts(define)
  local start_call, scripts
  return function(name)
    return function(keys, argv)
      if not scripts then
        start_call, scripts = define()
      end
      start_call(keys, argv)
      local reply = scripts[name]()
      if type(reply) ~= 'function' then
        return reply
      end
      scripts[name] = reply
      return reply()
    end
  end
end

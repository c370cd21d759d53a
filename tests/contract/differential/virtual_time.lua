-- Replaces redis.pcall in the function library, so that the scripts run on the test's clock (see pair.py).
local function call_in_virtual_time(...)
  local command = {...}
  local function get_time_ms(offset_ms)
    return string.format('%.0f', redis.call('GET', 'virtual-time') + offset_ms)
  end
  if command[1] == 'TIME' then
    local now_ms = get_time_ms(0)
    return {now_ms:sub(1, -4), now_ms:sub(-3) .. '000'}
  elseif command[1] == 'PEXPIRE' and tonumber(command[3]) > 0 then
    command[1] = 'PEXPIREAT'
    command[3] = get_time_ms(command[3])
  elseif command[1] == 'SET' and command[4] == 'PX' and tonumber(command[5]) > 0 then
    command[4] = 'PXAT'
    command[5] = get_time_ms(command[5])
  end
  return redis.pcall(unpack(command))
end

-- Sets the clock to args[1], and deletes the keys that are due. Redis itself would keep them for one more millisecond.
redis.register_function('set_virtual_time', function(_, args)
  redis.call('SET', 'virtual-time', args[1])
  for _, key in ipairs(redis.call('KEYS', '*')) do
    local expires_ms = redis.call('PEXPIRETIME', key)
    if 0 < expires_ms and expires_ms <= tonumber(args[1]) then
      redis.call('DEL', key)
    end
  end
end)

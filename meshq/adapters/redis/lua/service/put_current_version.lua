-- ARGV the current major. Replies {now, whether the mesh is to be told}.
local function revision(record)
  return tonumber(string.match(record or '', '^%d+')) or 0
end

if revision(redis.call('HGET', ABOUT, 'current')) < revision(ARGV[1]) then
  redis.call('HSET', ABOUT, 'current', ARGV[1])
  unsaid('')
end
return {NOW, pending('')}

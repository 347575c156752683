-- Push a reply to each list that is bound to its routing key, and set the list's expiry. Returns the number of lists.
-- KEYS: the exchange's bindings.
-- ARGV: the global prefix; the binding separator; the routing key; the most likely list; the reply; the expiry in
-- seconds.
-- Only lists with the same suffix as the likely one are used, and at most LISTS_MAX of them. Otherwise anyone who can
-- write a binding could make a task queue expire with all its messages.
--@include maxmemory
allow_at_maxmemory(ARGV[1] .. 'celeriac:1:')
local LISTS_MAX = 16
local ending = string.sub(ARGV[4], #ARGV[3] + 1)
local lists = {}
if redis.call('SISMEMBER', KEYS[1], ARGV[3] .. ARGV[2] .. ARGV[2] .. ARGV[4]) == 1 then
  lists[1] = ARGV[4]
else
  for _, member in ipairs(redis.call('SMEMBERS', KEYS[1])) do
    local first = string.find(member, ARGV[2], 1, true)
    if first and string.sub(member, 1, first - 1) == ARGV[3] then
      local second = string.find(member, ARGV[2], first + #ARGV[2], true)
      local name = second and string.sub(member, second + #ARGV[2])
      if name and #ending > 1 and string.sub(name, -#ending) == ending and #lists < LISTS_MAX then
        lists[#lists + 1] = name
      end
    end
  end
end
local pushed = 0
for _, name in ipairs(lists) do
  if type(redis.pcall('LPUSH', ARGV[1] .. name, ARGV[5])) == 'number' then
    redis.call('EXPIRE', ARGV[1] .. name, ARGV[6])
    pushed = pushed + 1
  end
end
return pushed

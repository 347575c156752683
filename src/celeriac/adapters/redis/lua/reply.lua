-- Push a reply to each list that is bound to its routing key, and set the list's expiry. Returns the number of lists.
-- KEYS: the exchange's bindings.
-- ARGV: the global prefix; the binding separator; the routing key; the most likely list; the reply; the expiry in
-- seconds.
-- Only lists with the same suffix as the likely one are used, and at most LISTS_MAX of them. Otherwise anyone who can
-- write a binding could make a task queue expire with all its messages.
--@include maxmemory
local bindings = KEYS[1]
local prefix = ARGV[1]
local sep = ARGV[2]
local routing_key = ARGV[3]
local likely = ARGV[4]
local reply = ARGV[5]
local lifetime_s = ARGV[6]
allow_at_maxmemory(prefix .. 'celeriac:1:')
local LISTS_MAX = 16
local ending = string.sub(likely, #routing_key + 1)
local lists = {}
if redis.call('SISMEMBER', bindings, routing_key .. sep .. sep .. likely) == 1 then
  lists[1] = likely
else
  for _, member in ipairs(redis.call('SMEMBERS', bindings)) do
    local first = string.find(member, sep, 1, true)
    if first and string.sub(member, 1, first - 1) == routing_key then
      local second = string.find(member, sep, first + #sep, true)
      local name = second and string.sub(member, second + #sep)
      if name and #ending > 1 and string.sub(name, -#ending) == ending and #lists < LISTS_MAX then
        lists[#lists + 1] = name
      end
    end
  end
end
local pushed = 0
for _, name in ipairs(lists) do
  if type(redis.pcall('LPUSH', prefix .. name, reply)) == 'number' then
    redis.call('EXPIRE', prefix .. name, lifetime_s)
    pushed = pushed + 1
  end
end
return pushed

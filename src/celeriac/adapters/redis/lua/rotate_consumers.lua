-- Change the rotation in which idle consumers of the same lists receive their wakeups (see docs/design/redis.md).
-- KEYS: the prefix of Celeriac's own keys; the sorted set of the consumers' channels. The first has the turn.
-- ARGV: the caller's channel; 'join', 'pass' to go last, 'skip' to remove the first, or 'leave'; the set's lifetime in
-- seconds; the number of members below which nobody stands by; a random number.
-- Returns 1 if there are enough members, and another one has been told that it has the turn.
--@include maxmemory
local rotation = KEYS[2]
local me = ARGV[1]
local action = ARGV[2]
local lifetime_s = ARGV[3]
local members_min = tonumber(ARGV[4])
local random = ARGV[5]
allow_at_maxmemory(KEYS[1])
if action == 'skip' then
  redis.call('ZREMRANGEBYRANK', rotation, 0, 0)
elseif action ~= 'join' then
  redis.call('ZREM', rotation, me)
end
if action ~= 'leave' then
  local last = redis.call('ZRANGE', rotation, -1, -1, 'WITHSCORES')
  redis.call('ZADD', rotation, 'NX', string.format('%d', (last[2] or 0) + 1), me)
  redis.call('EXPIRE', rotation, lifetime_s)
end
local first = redis.call('ZRANGE', rotation, 0, 0)[1]
while first and redis.call('PUBLISH', first, 'turn') == 0 do
  redis.call('ZREM', rotation, first) -- its connection has closed
  first = redis.call('ZRANGE', rotation, 0, 0)[1]
end
local members = redis.call('ZCARD', rotation)
if action == 'leave' and members > 1 then
  -- The caller may be full. With two successors for each, a burst reaches all consumers in a few requests.
  local at = 1 + random % (members - 1)
  redis.call('PUBLISH', redis.call('ZRANGE', rotation, at, at)[1], 'help')
end
return first ~= me and members >= members_min and 1 or 0

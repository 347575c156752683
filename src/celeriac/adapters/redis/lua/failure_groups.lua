-- List the groups of failures and dead letters.
-- KEYS: the prefix of Celeriac's own keys. ARGV: the most entries to remove.
-- Returns for each group: its id, its size, its first and last position, and the metadata of its newest letter.
--@include dead_letters
--@include maxmemory
local own = KEYS[1]
local left = tonumber(ARGV[1])
allow_at_maxmemory(own)

-- Return the number and position of a group's first or last letter. A server that evicts keys may have dropped the
-- letters and kept the index, so entries without a letter are removed on the way.
local function end_of(key, at)
  while true do
    local number, position = unpack(redis.call('ZRANGE', key, at, at, 'WITHSCORES'))
    if not number or left == 0 or redis.call('HEXISTS', own .. 'dead-letters', number) == 1 then
      return number, position
    end
    left = left - 1
    unindex_letter(own, number)
    redis.call('ZREM', key, number)
  end
end

local groups = {}
for _, group in ipairs(redis.call('SMEMBERS', own .. 'index:groups')) do
  local key = own .. 'index:group:' .. group
  local _, first = end_of(key, 0)
  local newest, last = end_of(key, -1)
  local metadata = newest and redis.call('HGET', own .. 'index:metadata', newest)
  if metadata then
    groups[#groups + 1] = {group, redis.call('ZCARD', key), first, last, metadata}
  end
end
return groups

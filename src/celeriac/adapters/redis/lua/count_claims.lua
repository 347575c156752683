-- Count the claims of all workers, including Celery's, by origin, within a range of the index.
-- KEYS: Celery's claim registry; its index.
-- ARGV: the first and last index; the maximum number of tags to return; the kinds whose tags are returned.
-- A kind is a queue name or, for a message routed through an exchange, the exchange, a zero byte and the routing key.
-- Returns the number of claims, the number of kinds, a kind and count for each, and then the requested tags.
local registry = KEYS[1]
local index = KEYS[2]
local limit = tonumber(ARGV[3])
local wanted = {}
for at = 4, #ARGV do
  wanted[ARGV[at]] = true
end
local tags = redis.call('ZRANGE', index, ARGV[1], ARGV[2])
local counts = {}
local kinds = {}
local found = {}
for _, tag in ipairs(tags) do
  local kind = string.match(tag, '^celeriac:[^:]*:%d+:%d+:(.*)$')
  if not kind then
    local value = redis.call('HGET', registry, tag)
    local exchange, key = string.match(string.sub(value or '', -500), '"([^"]*)", *"([^"]*)"%]$')
    kind = key and (exchange == '' and key or exchange .. '\0' .. key)
  end
  if kind then
    if not counts[kind] then
      counts[kind] = 0
      kinds[#kinds + 1] = kind
    end
    counts[kind] = counts[kind] + 1
    if wanted[kind] and #found < limit then
      found[#found + 1] = tag
    end
  end
end
local result = {#tags, #kinds}
for _, kind in ipairs(kinds) do
  result[#result + 1] = kind
  result[#result + 1] = counts[kind]
end
for _, tag in ipairs(found) do
  result[#result + 1] = tag
end
return result

-- Renew an owner's lease and report which of its claims are gone.
--
-- ARGV[1] is msgpack: {owner, join_state, lease, tags, renewed, keys, idle}
--   renewed     tags whose score in the index must be refreshed
--   keys        all claim keys that the owner knows about, as strings, or nil
--   idle        the longer lease for an owner that knows of no claims, or nil. It is refused while the last claim is
--               younger than AGE, because the reply to that claim may still be unread.
-- Returns 'lost', 'short' if the longer lease was refused, or the positions in `tags` that are gone.
--
-- If `keys` is given, the owner's other claims are requeued. Recent ones are skipped, as their reply may be in transit.
--@include clock

--@include envelopes
--@include wakeups
--@include maxmemory

local OWN = PREFIX .. 'celeriac:1:'
local CHUNK = 500

local request = cmsgpack.unpack(ARGV[1])
local owner, join_state, lease, tags, renewed, keys = request[1], request[2], request[3], request[4], request[5], request[6]
local idle = request[7]
local AGE = 15
allow_at_maxmemory(OWN)
local now = server_time()

if join_state < 2 and not redis.call('ZSCORE', OWN .. 'leases', owner) then
  return 'lost'
end
if idle then
  local claimed_at = redis.call('HGET', OWN .. 'owner:' .. owner, 'claimed_at')
  if claimed_at and tonumber(claimed_at) > now - AGE then
    redis.call('ZADD', OWN .. 'leases', string.format('%.6f', now + lease), owner)
    return 'short'
  end
  lease = idle
end
redis.call('ZADD', OWN .. 'leases', string.format('%.6f', now + lease), owner)
local gone = {}
for at = 1, #tags, CHUNK do
  local scores = redis.call('ZMSCORE', INDEX, unpack(tags, at, math.min(at + CHUNK - 1, #tags)))
  for index = 1, #scores do
    if not scores[index] then
      gone[#gone + 1] = at + index - 1
    end
  end
end
local ahead = math.max(300, lease * 3)
local claim_score = string.format('%d', now + ahead)
for at = 1, #renewed, CHUNK do
  local pairs_of = {}
  for index = at, math.min(at + CHUNK - 1, #renewed) do
    pairs_of[#pairs_of + 1] = claim_score
    pairs_of[#pairs_of + 1] = renewed[index]
  end
  redis.call('ZADD', INDEX, 'XX', unpack(pairs_of))
end
if keys then
  local known = {}
  for _, key in ipairs(keys) do
    known[key] = true
  end
  local tag_prefix = 'celeriac:' .. owner .. ':'
  -- Only Celeriac's claims have scores this far ahead. Known claims are refreshed before they drop out of this range.
  for _, tag in ipairs(redis.call('ZRANGEBYSCORE', INDEX, now + ahead - 150, now + ahead - AGE)) do
    if string.sub(tag, 1, #tag_prefix) == tag_prefix then
      local key, step, queue = string.match(tag, '^(%d+):(%d+):(.*)$', #tag_prefix + 1)
      local value = key and not known[key] and redis.call('HGET', UNACKED, tag)
      if value then
        redis.call('ZREM', INDEX, tag)
        redis.call('HDEL', UNACKED, tag)
        local list, raw = list_key(PREFIX, SEP, queue, step), envelope_of(value, queue)
        requeue(OWN, list, queue, step, raw)
        notify_pollers(OWN, list)
      end
    end
  end
end
return gone

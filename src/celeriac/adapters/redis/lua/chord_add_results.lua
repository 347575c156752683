-- Record several finished header tasks of one chord in Celery's keys, but never the one that would complete it.
-- KEYS: as in chord_failures.lua.
-- ARGV: msgpack of {ids, scores}; '1' if results are ordered; the minimum lifetime of the keys in seconds ('0' leaves it
-- unchanged); the prefix of the tasks' `marker` keys; the result entry of each task.
-- Returns the ids of the tasks that must be counted by chord_add_result.lua instead.

--@include maxmemory
--@include chord_failures

local ids, scores = unpack(cmsgpack.unpack(ARGV[1]))
local starts_ordered = ARGV[2] == '1'
local lifetime_s = ARGV[3]
local marker_prefix = ARGV[4]
-- A worker counts before it commits, so a refusal would keep it from draining a full server.
allow_at_maxmemory(marker_prefix)

local members = {}
for at, id in ipairs(ids) do
  members[at] = id .. ':' .. scores[at]
end
local refused = {}
local completed_by = false
if redis.call('EXISTS', failures) == 1 then
  for _, member in ipairs(members) do
    withdraw(member)
  end
  completed_by = redis.call('HGET', failures, 'completed_by')
end
local known = redis.call('SMISMEMBER', counted, unpack(members))
local new = {}
local markers = {}
local seen = {}
for at, member in ipairs(members) do
  if member == completed_by then -- an earlier run of this task failed the chord, and may not have failed the body
    refused[#refused + 1] = ids[at]
  elseif known[at] == 0 and not seen[member] then
    seen[member] = true
    new[#new + 1] = at
    markers[#new] = marker_prefix .. ids[at]
  end
end
if #new == 0 then
  return refused
end
if redis.call('EXISTS', unpack(markers)) > 0 then
  -- An earlier run of one of these tasks completed the chord, and may not have started the body.
  for index, at in ipairs(new) do
    if redis.call('EXISTS', markers[index]) == 1 then
      refused[#refused + 1] = ids[at]
    end
  end
  return refused
end
if redis.call('EXISTS', dispatch) == 1 then
  return refused
end

local kind = redis.call('TYPE', results)['ok']
local ordered = kind == 'zset' or (kind == 'none' and starts_ordered)
local stored = redis.call(ordered and 'ZCARD' or 'LLEN', results)
local wanted = tonumber(redis.call('GET', size) or '') or math.huge
local capacity = wanted + (tonumber(redis.call('GET', extra) or '0') or 0) - stored - 1
local added = {}
local values = {}
for index, at in ipairs(new) do
  if index > capacity then
    refused[#refused + 1] = ids[at]
  else
    added[index] = members[at]
    if ordered then
      values[#values + 1] = scores[at]
    end
    values[#values + 1] = ARGV[4 + at]
  end
end
if #added > 0 then
  redis.call('SADD', counted, unpack(added))
  redis.call(ordered and 'ZADD' or 'RPUSH', results, unpack(values))
  if lifetime_s ~= '0' then
    local life = math.max(tonumber(lifetime_s), redis.call('TTL', size))
    for _, key in ipairs({results, extra, size, counted, saved}) do
      redis.call('EXPIRE', key, life)
    end
  end
end
return refused

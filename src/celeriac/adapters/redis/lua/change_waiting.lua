-- Delete or replace waiting messages of one list or due set. One that is no longer there is left alone.
-- KEYS: the prefix of Celeriac's own keys; the list or due set.
-- ARGV: for a list, the distances from its front between which the messages are, else -1 twice; 1 to make them ready;
-- and for each message: its envelope or member, the new envelope or '', the new queue, its list and its step.
-- Returns the positions of the messages that were changed.
--@include envelopes
--@include maxmemory
--@include wakeups
local own, source = KEYS[1], KEYS[2]
local near, far, makes_ready = tonumber(ARGV[1]), tonumber(ARGV[2]), ARGV[3] == '1'
local REMOVED = 'celeriac: removed'
allow_at_maxmemory(own)

local indexes = {}
if far >= 0 then
  local raws = redis.call('LRANGE', source, -far - 1, -near - 1)
  for at, raw in ipairs(raws) do
    indexes[raw] = at - #raws - near - 1
  end
end

-- Messages are added first and removed last. See the note on truncated append-only files in step.lua.
local changed, removals, lists = {}, {}, {}
local shift = 0 -- the messages that were pushed to the front of the same list
for at = 4, #ARGV, 5 do
  local old, new, queue, list, step = unpack(ARGV, at, at + 4)
  local score = far < 0 and redis.call('ZSCORE', source, old)
  if score or indexes[old] then
    if new ~= '' then
      if makes_ready then
        shift = shift + (requeue(own, list, queue, step, new) and list == source and 1 or 0)
      elseif score then
        put_due(own, queue, step, new, score)
      elseif is_bad_key(redis.pcall('LPUSH', list, new), list) then
        put_due(own, queue, step, new, server_time() + RETRY_DELAY)
      end
      lists[list] = true
    end
    changed[#changed + 1] = (at - 4) / 5
    removals[#removals + 1] = score and old or indexes[old]
    indexes[old] = nil
  end
end
for _, one in ipairs(removals) do
  if far < 0 then
    redis.call('ZREM', source, one)
  else
    redis.call('LSET', source, one - shift, REMOVED)
  end
end
if far >= 0 and #removals > 0 then
  -- From the nearer end, because LREM compares every message on its way.
  redis.call('LREM', source, 2 * near < redis.call('LLEN', source) and -#removals or #removals, REMOVED)
end
for list in pairs(lists) do
  notify_pollers(own, list)
end
return changed

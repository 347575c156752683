-- Find out the outcome of a request whose reply was lost, and requeue the messages that it claimed, which no worker has
-- seen. The request is also fenced, so that it has no effect if it arrives late.
--
-- ARGV: owner, slot, request number; for a blocked connection also the step and queue of its inbox, which is emptied.
-- Returns {1 if the request ran, otherwise 0; its stale positions, separated by spaces}.

--@include envelopes
--@include maxmemory

local OWN = PREFIX .. 'celeriac:1:'
local owner, slot, number = ARGV[1], ARGV[2], tonumber(ARGV[3])
allow_at_maxmemory(OWN)
local NODE = OWN .. 'owner:' .. owner
if redis.call('ZSCORE', OWN .. 'leases', owner) then
  redis.call('HSET', NODE, 'fence:' .. slot, number)
end
local reply = redis.call('HMGET', NODE, 'last_request', 'stale', 'claim:' .. slot)

if reply[3] then
  local claimed = cmsgpack.unpack(reply[3])
  local made, first, queues, runs = claimed[1], claimed[2], claimed[3], claimed[4]
  if made == number then
    local key = first
    local tags, places = {}, {}
    for at = 1, #runs, 3 do
      local step, queue = runs[at], queues[runs[at + 1]]
      for _ = 1, runs[at + 2] do
        key = key + 1
        tags[#tags + 1] = 'celeriac:' .. owner .. ':' .. string.format('%d', key) .. ':' .. string.format('%d', step) .. ':' .. queue
        places[#places + 1] = {step, queue}
      end
    end
    for at = #tags, 1, -1 do
      local value = redis.call('HGET', UNACKED, tags[at])
      if value then
        local step, queue = places[at][1], places[at][2]
        local raw = envelope_of(value, queue)
        redis.call('ZREM', INDEX, tags[at])
        redis.call('HDEL', UNACKED, tags[at])
        requeue(OWN, list_key(PREFIX, SEP, queue, step), queue, step, raw)
      end
    end
    redis.call('HDEL', NODE, 'claim:' .. slot)
  end
end
if ARGV[4] then
  local inbox_key = OWN .. 'inbox:' .. owner .. ':' .. ARGV[4] .. ':' .. ARGV[5]
  local list = list_key(PREFIX, SEP, ARGV[5], ARGV[4])
  while type(redis.pcall('LMOVE', inbox_key, list, 'LEFT', 'RIGHT')) == 'string' do end
end
local done = slot == '0' and reply[1] and tonumber(reply[1]) == number
return {done and 1 or 0, done and reply[2] or ''}

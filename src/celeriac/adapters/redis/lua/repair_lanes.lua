-- Free those of some lanes of a queue whose first message is missing, and delete the keys of a queue without lanes.
-- A Celery worker restores the claims of a dead Celeriac worker to the list, if no Celeriac worker does so first, and
-- may then run them. A server that evicts keys can drop a message too. Neither frees the lane.
-- KEYS: the prefix of Celeriac's own keys; Celery's claim registry; the queue's turns.
-- ARGV: the queue; the number of lanes.
--@include find_in_lane
--@include maxmemory
local own = KEYS[1]
local queue = ARGV[1]
allow_at_maxmemory(own)
local cursor = own .. 'lanes-cursor:' .. queue
local start = string.match(call_or_repair('GET', cursor) or '', '^%(.*') or '-'
for _ = 1, tonumber(ARGV[2]) do
  local entry = call_or_repair('ZRANGEBYLEX', own .. 'lanes:' .. queue, start, '+', 'LIMIT', 0, 1)[1]
  if not entry then
    if start == '-' then
      redis.call('DEL', own .. 'lanes-locked:' .. queue, own .. 'lanes-visits:' .. queue, unpack(KEYS, 3))
      redis.call('SREM', own .. 'queues-with-lanes', queue)
    end
    return redis.call('DEL', cursor)
  elseif redis.pcall('HEXISTS', own .. 'lanes-ready:' .. queue, entry) == 1 or find_in_lane(own, KEYS[2], queue, entry) then
    update_turn(own, queue, entry)
    start = '(' .. string.sub(entry, 1, -18) .. '!'
  else
    leave_lane(own, queue, entry)
  end
end
return redis.call('SET', cursor, start, 'EX', 600)

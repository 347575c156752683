-- Check the first messages of some lanes of a queue. An earlier release may have taken one away without freeing its lane.
-- KEYS: the prefix of Celeriac's own keys; Celery's claim registry; the queue's turns.
-- ARGV: the queue; where to start, or '-'; the number of lanes. Returns where to go on, or '-' at the end.
--@include find_in_lane
--@include maxmemory
local own, queue, start = KEYS[1], ARGV[1], ARGV[2]
allow_at_maxmemory(own)
for _ = 1, tonumber(ARGV[3]) do
  local entry = call_or_repair('ZRANGEBYLEX', own .. 'lanes:' .. queue, start, '+', 'LIMIT', 0, 1)[1]
  if not entry then
    if start == '-' then
      redis.call('DEL', own .. 'lanes-away:' .. queue, unpack(KEYS, 3))
      redis.call('SREM', own .. 'laned', queue)
    end
    return '-'
  elseif redis.pcall('HEXISTS', own .. 'lanes-ready:' .. queue, entry) == 1 or find_in_lane(own, KEYS[2], queue, entry) then
    update_turn(own, queue, entry)
    start = '(' .. string.sub(entry, 1, -18) .. '!'
  else
    leave_lane(own, queue, entry)
  end
end
return start

-- Count the messages of a queue. Claims are not counted, and the lists are not inspected for delayed messages.
-- KEYS: the prefix of Celeriac's own keys; the global prefix. ARGV: the queue; the priority separator; the levels.
-- Returns the counts of due, not yet due, dead and parked messages, 1 if paused, the count of unclaimed messages in
-- inboxes and of ready ones in lanes, the count of failures, that of placeholders, and then the length of each level's
-- list.
--@include clock
--@include envelopes
--@include placeholder
local own = KEYS[1]
local prefix = KEYS[2]
local queue = ARGV[1]
local sep = ARGV[2]
local at = string.format('%.6f', server_time())
local in_inboxes = 0
for _, owner in ipairs(redis.call('ZRANGE', own .. 'leases', 0, -1)) do
  for nth = 3, #ARGV do
    in_inboxes = in_inboxes + redis.call('LLEN', own .. 'inbox:' .. owner .. ':' .. ARGV[nth] .. ':' .. queue)
  end
end
local result = {
  redis.call('ZCOUNT', own .. 'due:' .. queue, '-inf', at),
  redis.call('ZCOUNT', own .. 'due:' .. queue, '(' .. at, '+inf'),
  redis.call('ZCARD', own .. 'dead:' .. queue),
  redis.call('ZCARD', own .. 'parked:' .. queue),
  redis.call('SISMEMBER', own .. 'paused', queue),
  in_inboxes + redis.call('HLEN', own .. 'lanes-ready:' .. queue),
  tonumber(redis.call('HGET', own .. 'index:totals', 'queue:' .. queue) or 0),
  count_placeholder(list_key(prefix, sep, queue, ARGV[3]), queue),
}
for nth = 3, #ARGV do
  result[#result + 1] = redis.call('LLEN', list_key(prefix, sep, queue, ARGV[nth]))
end
return result

-- Put the backlog of limits back into a queue's list, when a consumer leaves. See list_limited.lua.
-- KEYS: the prefix of Celeriac's own keys; the queue's first list. ARGV: the queue.
--@include list_limited
--@include maxmemory
if redis.call('EXISTS', KEYS[1] .. 'lanes:' .. ARGV[1]) == 1 then
  allow_at_maxmemory(KEYS[1])
  list_limited(KEYS[1], KEYS[2], ARGV[1], LISTED_MAX)
end
return 0

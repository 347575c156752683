-- Push the placeholder to a list if that is empty.
-- KEYS: the prefix of Celeriac's own keys; the queue's first list. ARGV: the queue.
--@include maxmemory
--@include placeholder
if redis.call('EXISTS', KEYS[2]) == 0 then
  allow_at_maxmemory(KEYS[1])
  redis.call('RPUSH', KEYS[2], placeholder_of(ARGV[1]))
end
return 0

-- Bind a reply list (or a per-worker queue) to an exchange, with an expiry.
-- KEYS: the exchange's bindings; the `replies` set; Celery's binding deadlines.
-- ARGV: the binding; the entry that lists the keys for the janitor to delete; its lifetime in seconds; the exchange;
-- the milliseconds for which bindings are kept after the last one was added.
--@include maxmemory
allow_at_maxmemory(KEYS[2])
local now = redis.call('TIME')
redis.call('SADD', KEYS[1], ARGV[1])
redis.call('ZADD', KEYS[2], tonumber(now[1]) + tonumber(ARGV[3]), ARGV[2])
-- If Celery has scheduled the deletion of all the exchange's bindings, postpone it. Never schedule one.
redis.call('ZADD', KEYS[3], 'XX', 'GT', tonumber(now[1]) * 1000 + tonumber(ARGV[5]), ARGV[4])
return 1

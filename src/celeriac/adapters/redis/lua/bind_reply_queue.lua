-- Bind a reply list (or a per-worker queue) to an exchange, with an expiry.
-- KEYS: the exchange's bindings; the `replies` set; Celery's binding deadlines.
-- ARGV: the binding; the entry that lists the keys for the janitor to delete; its lifetime in seconds; the exchange;
-- the milliseconds for which bindings are kept after the last one was added.
--@include maxmemory
local bindings = KEYS[1]
local replies = KEYS[2]
local deadlines = KEYS[3]
local binding = ARGV[1]
local entry = ARGV[2]
local lifetime_s = tonumber(ARGV[3])
local exchange = ARGV[4]
local bindings_ttl_ms = tonumber(ARGV[5])
allow_at_maxmemory(replies)
local now = redis.call('TIME')
redis.call('SADD', bindings, binding)
redis.call('ZADD', replies, tonumber(now[1]) + lifetime_s, entry)
-- If Celery has scheduled the deletion of all the exchange's bindings, postpone it. Never schedule one.
redis.call('ZADD', deadlines, 'XX', 'GT', tonumber(now[1]) * 1000 + bindings_ttl_ms, exchange)
return 1

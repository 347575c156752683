-- Run one command, even at maxmemory. For the small writes that a worker needs before it can drain a full server.
-- KEYS: the key. ARGV: the prefix of Celeriac's own keys; the command; the arguments that follow the key.
--@include maxmemory
allow_at_maxmemory(ARGV[1])
return redis.pcall(ARGV[2], KEYS[1], unpack(ARGV, 3))

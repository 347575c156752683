-- Move a batch of the messages at the front of a list to their lanes, as a claim does first.
-- KEYS: the prefix of Celeriac's own keys. ARGV: the queue. Returns 1 if none is left.
--@include envelopes
--@include maxmemory

allow_at_maxmemory(KEYS[1])
return collect_high(KEYS[1], ARGV[1]) and 1 or 0

-- Read a due set after a member that may have left it. KEYS: the set.
-- ARGV: the member's score and its 16 hex digits; the number of members. Returns members and scores.
--@include due_rank
local first = due_rank_after(KEYS[1], ARGV[1], ARGV[2])
return redis.call('ZRANGE', KEYS[1], first, first + ARGV[3] - 1, 'WITHSCORES')

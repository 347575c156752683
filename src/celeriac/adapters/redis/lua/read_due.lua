-- Read a due set after a member that may have left it. KEYS: the set.
-- ARGV: the member's score and its 16 hex digits; the number of members. Returns members and scores.
local low = redis.call('ZCOUNT', KEYS[1], '-inf', '(' .. ARGV[1])
local high = redis.call('ZCOUNT', KEYS[1], '-inf', ARGV[1])
while low < high do -- any number of members may have the same score
  local middle = math.floor((low + high) / 2)
  if tonumber(string.sub(redis.call('ZRANGE', KEYS[1], middle, middle)[1], 1, 16), 16) <= tonumber(ARGV[2], 16) then
    low = middle + 1
  else
    high = middle
  end
end
return redis.call('ZRANGE', KEYS[1], low, low + ARGV[3] - 1, 'WITHSCORES')

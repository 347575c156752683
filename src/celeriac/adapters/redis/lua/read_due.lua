-- Read a due set from a rank on, or after a member that may have left it. KEYS: the set.
-- ARGV: the number of members; the bytes at which to stop; the rank, or the member's score and its 16 hex digits.
-- Returns members and scores.
--@include due_rank
--@include ranges
local first = ARGV[4] and due_rank_after(KEYS[1], ARGV[3], ARGV[4]) or tonumber(ARGV[3])
local scores = {}
local members = read_range(function(offset, size)
  local reply = redis.call('ZRANGE', KEYS[1], first + offset, first + offset + size - 1, 'WITHSCORES')
  local run = {}
  for at = 1, #reply / 2 do
    run[at] = reply[2 * at - 1]
    scores[offset + at] = reply[2 * at]
  end
  return run
end, tonumber(ARGV[1]), tonumber(ARGV[2]))

local result = {}
for at, member in ipairs(members) do
  result[2 * at - 1] = member
  result[2 * at] = scores[at]
end
return result

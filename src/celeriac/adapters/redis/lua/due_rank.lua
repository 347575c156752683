-- Return the rank in a due set that follows the member with this score and these hex digits, which may have left it.
local function due_rank_after(key, score, digits)
  local low = redis.call('ZCOUNT', key, '-inf', '(' .. score)
  local high = redis.call('ZCOUNT', key, '-inf', score)
  while low < high do -- any number of members may have the same score
    local middle = math.floor((low + high) / 2)
    if tonumber(string.sub(redis.call('ZRANGE', key, middle, middle)[1], 1, 16), 16) <= tonumber(digits, 16) then
      low = middle + 1
    else
      high = middle
    end
  end
  return low
end

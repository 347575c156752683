-- Pause or resume lanes of a queue, which takes away their turns or restores them.
-- KEYS: the prefix of Celeriac's own keys.
-- ARGV: the queue; "pause" or "resume"; the label; the levels as they stand in entries, one character each; the lanes.
--@include lanes
--@include maxmemory
local own = KEYS[1]
local queue = ARGV[1]
local is_pause = ARGV[2] == 'pause'
local label = ARGV[3]
local levels = ARGV[4]
allow_at_maxmemory(own)
for at = 5, #ARGV do
  local lane = ARGV[at]
  if is_pause then
    call_or_repair('HSET', own .. 'lanes-paused:' .. queue, lane, label)
  else
    call_or_repair('HDEL', own .. 'lanes-paused:' .. queue, lane)
  end
  for level in string.gmatch(levels, '.') do
    for _, turn in ipairs({lane .. ' f', lane .. ' o'}) do
      local first = first_entries(own, queue, turn, level, '1')[1]
      if first then
        update_turn(own, queue, first)
      end
    end
  end
end
return 1

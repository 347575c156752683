--@include dead_letters
--@include due_rank

-- Return the state of the message of an entry ("ready", or as in `lanes-locked`), its envelope and its due time or
-- ''. Return nil if the message is not where it should be.
local function find_in_lane(own, registry, queue, entry)
  local raw = call_or_repair('HGET', own .. 'lanes-ready:' .. queue, entry)
  if raw then
    return 'ready', raw, ''
  end
  local state, where = string.match(call_or_repair('HGET', own .. 'lanes-locked:' .. queue, entry) or '', '^(%a+) (.*)$')
  local score, digits = string.match(state == 'delayed' and where or '', '^(%S+) (%x+)$')
  if state == 'claimed' then
    local value = redis.call('HGET', registry, where)
    raw = value and envelope_of(value, queue)
  elseif state == 'parked' then
    raw = string.match(redis.call('HGET', own .. 'dead-letters', where) or '', '\n(.*)$')
  elseif score then
    local rank = due_rank_after(own .. 'due:' .. queue, score, digits) - 1
    raw = string.sub(redis.call('ZRANGE', own .. 'due:' .. queue, rank, rank)[1] or '', 20)
  end
  if raw and entry_of(raw) == entry then
    return state, raw, score or ''
  end
end

-- Part of settle_and_claim.lua: which owner wakes up for the first delayed message of a queue. If all did, each delayed message would
-- cost every worker a claim. So the first owner whose request sees a due time keeps the timer for it, and no other is
-- told.
--
-- `timer:<queue>` has that time and that owner. The key soon expires, because the owner may be gone by a distant due
-- time. The next claim then takes the timer as well, and so does the janitor.
local TIMER_MS = 2000
local OFFERED = 'offered' -- in place of a timer: a full owner has promoted messages for others

-- Tell the owner to claim from a queue at this time.
local function wake_at(position, at)
  due[#due + 1] = position
  due[#due + 1] = string.format('%.6f', at)
end

local function timer_of(queue)
  local timer = redis.pcall('GET', OWN .. 'timer:' .. queue)
  return type(timer) == 'string' and timer or ''
end

local function set_timer(queue, timer)
  redis.pcall('SET', OWN .. 'timer:' .. queue, timer, 'PX', TIMER_MS)
end

-- Return whether offered messages are still at the front of a queue. Promoting later ones would put those ahead of them.
local function has_offered(queue)
  if timer_of(queue) ~= OFFERED then
    return false
  elseif queue == inbox_queue then
    return true -- this owner may have become full since it began to wait, and then hands its message back
  end
  for _, level in ipairs(LEVELS) do
    local raw = redis.pcall('LINDEX', list_key(PREFIX, SEP, queue, level), -1)
    if type(raw) == 'string' and order_of(raw) then
      return true
    end
  end
  return false
end

-- Take the timer of a queue for this due time, unless another owner has it.
local function take_timer(position, due_at)
  local queue = queues[position]
  local timer = timer_of(queue)
  local at = string.format('%.6f', due_at)
  local own_timer = at .. ' ' .. owner
  local is_taken = string.sub(timer, 1, #at) == at
  if not (is_taken or (timer == OFFERED and has_offered(queue))) then
    set_timer(queue, own_timer)
  end
  -- An owner without a lease has just started, and may be the successor of the one that has the timer.
  if not is_taken or timer == own_timer or not lease_end then
    wake_at(position, due_at)
  end
end

-- For an owner that is full: leave the due messages of a queue, and its timer, to the owner that claims next.
local function offer_due(position)
  local queue = queues[position]
  local lists = {}
  for at, level in ipairs(LEVELS) do
    lists[at] = list_key(PREFIX, SEP, queue, level)
  end
  if redis.pcall('EXISTS', unpack(lists)) == 0 then
    local count, next_at = promote(PREFIX, OWN, SEP, LEVELS, queue, now, CHUNK)
    if count == 0 then
      return next_at and take_timer(position, next_at)
    end
    set_timer(queue, OFFERED)
  elseif timer_of(queue) ~= OFFERED then -- behind a backlog, the next claim comes as soon as any owner has room
    redis.pcall('DEL', OWN .. 'timer:' .. queue)
  end
  for _, list in ipairs(lists) do
    notify_pollers(OWN, list)
  end
end

-- `read_range` for lists. A position is the number of messages between a message and the front, where workers take them.
--@include ranges

-- The server walks to each run from the nearer end of the list, so runs grow by one for this many messages on that way.
local WALKED_PER_MESSAGE = 1000

local function options_at(list, position)
  if position <= RUN_MAX * WALKED_PER_MESSAGE then
    return nil
  end
  local walked = math.min(position, redis.call('LLEN', list) - position)
  return {run_max = math.max(RUN_MAX, math.floor(walked / WALKED_PER_MESSAGE))}
end

-- Read the messages from `position` on, in the order of their delivery.
local function read_list(list, position, count, bytes_max)
  return read_range(function(offset, size)
    return reversed(redis.call('LRANGE', list, -position - offset - size, -position - offset - 1))
  end, count, bytes_max, options_at(list, position))
end

-- Read the messages before `position`, the nearest first. The list must have at least `position` messages.
local function read_list_before(list, position, count, bytes_max)
  return read_range(function(offset, size)
    return redis.call('LRANGE', list, offset - position, offset - position + size - 1)
  end, math.min(count, position), bytes_max, options_at(list, position))
end

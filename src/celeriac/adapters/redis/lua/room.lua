-- Return how many bytes something that is kept for a retry may take, given how many it takes now; nil without maxmemory.
-- It must never be the reason why a server refuses tasks, so it gets at most a quarter of the memory, and no more than
-- is left free. A server that evicts keys is always full, so only the first rule applies to it.
local function room_for(bytes)
  local memory = redis.pcall('INFO', 'memory') -- the user may lack the permission
  local maxmemory = type(memory) == 'string' and tonumber(string.match(memory, '\nmaxmemory:(%d+)')) or 0
  if maxmemory == 0 then
    return nil
  end
  if string.find(memory, 'maxmemory_policy:noeviction', 1, true) then
    local free = maxmemory - tonumber(string.match(memory, '\nused_memory:(%d+)') or 0)
    return math.min(maxmemory / 4, (bytes + free) / 2)
  end
  return maxmemory / 4
end

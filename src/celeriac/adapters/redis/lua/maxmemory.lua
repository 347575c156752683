-- A server at maxmemory refuses a script's first write unless that write cannot use memory, and then allows all later
-- writes. Scripts that free memory overall, or that write the little that workers and remote control need, call this
-- first, so that a full server can still be drained.
local function allow_at_maxmemory(own)
  redis.call('DEL', own .. 'nothing')
end

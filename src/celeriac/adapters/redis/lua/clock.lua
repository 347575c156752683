-- Return the server's time in POSIX seconds.
local function server_time()
  local clock = redis.call('TIME')
  return clock[1] + clock[2] / 1000000
end

-- Reading a range of stored messages, up to a number of bytes. A script blocks the server while it copies a message, and
-- only that copy shows the size. So a range is read in short runs: one message, and then as many as are likely to fit.
local RUN_MAX = 16 -- small messages say nothing of the size of the next ones
-- A claim ends once its messages have this many bytes. Each is copied several times, which is much slower when the
-- copies do not fit in the CPU's cache or in memory that the server already has.
local CLAIM_BYTES_MAX = 1500000

-- Return up to `count` messages and their bytes. The message that reaches `bytes_max` is the last.
-- `read(offset, size)` returns a run, which is shorter than `size` only at the end, and has false for a missing message.
-- Options: `run_max` replaces RUN_MAX. `keeps_all` returns the last run whole, for a `read` that cannot be repeated.
local function read_range(read, count, bytes_max, options)
  local run_max = options and options.run_max or RUN_MAX
  local keeps_all = options and options.keeps_all
  local items = {}
  local total = 0
  local bytes = 0
  local size = 1
  while total < count and bytes < bytes_max do
    local run = read(total, size)
    local bytes_before = bytes
    for at = 1, #run do
      local item = run[at]
      total = total + 1
      items[total] = item
      bytes = bytes + (item and #item or 0)
      if bytes >= bytes_max and not keeps_all then
        break
      end
    end
    if #run < size then
      break
    end

    local fit = math.ceil((bytes_max - bytes) * size / (bytes - bytes_before + 1))
    size = math.min(run_max, count - total, fit)
  end
  return items, bytes
end

local function reversed(items)
  local count = #items
  for at = 1, count / 2 do
    items[at], items[count + 1 - at] = items[count + 1 - at], items[at]
  end
  return items
end

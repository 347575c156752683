-- Storage of dead letters and parked messages. Every key begins with `own`: the global prefix and "celeriac:1:".
--   dead-letters           hash    number -> header, newline, raw envelope; the header is a JSON array:
--                                  [queue, level, task id, task, reason, parked 0|1, deliveries, crashes]
--   dead-letters:ids       hash    task id -> the number of its dead letter, or '' if it has several
--   dead-letters-of:<id>   set     the numbers of a task id that has several
--   dead-letters:sequence  string  the last number issued; numbers have 16 digits, so that they sort as text
--   dead:<queue>           zset    number -> the time at which it was dead-lettered
--   parked:<queue>         zset    the same for parked messages
--   parked-task:<task>     zset    the same for the parked messages of one task name
--   parked-tasks           set     the task names that have parked messages
--   queues                 set     every queue for which Celeriac has stored anything
-- A failure is a letter that is in no set of its queue. Failures and dead letters are also in an index, by position
-- (see celeriac.adapters.base.failures).
--   index:metadata         hash    number -> a JSON array:
--                                  [group, failed 0|1, bytes, queue, task id, task, error, position]
--   index:failed           zset    number -> position, for failures
--   index:dead             zset    the same for dead letters
--   index:group:<id>       zset    the same for the letters of one group
--   index:groups           set     the ids of the groups
--   index:totals           hash    position: the last one; bytes, dropped, queue:<queue>: the counts of failures

--@include envelopes

-- Add a letter to the index. `letter.index` has the fields of `IndexArguments` in dead_letters.py.
local function index_letter(own, now, number, letter, raw)
  local index = letter.index
  local totals = own .. 'index:totals'
  local groups = own .. 'index:groups'
  local last = tonumber(call_or_repair('HGET', totals, 'position') or 0) or 0
  local position = string.format('%d', math.max(last + 1, now * 1e6))
  redis.call('HSET', totals, 'position', position)
  local group = index.group
  if call_or_repair('SISMEMBER', groups, group) == 0 then
    if redis.call('SCARD', groups) >= index.groups_max then
      group = index.mixed_group
    end
    redis.call('SADD', groups, group)
  end
  local bytes = #raw + index.extra_bytes
  local failed = index.is_failure and 1 or 0
  local metadata = cjson.encode({group, failed, bytes, letter.queue, letter.task_id, letter.task, index.error, position})
  call_or_repair('HSET', own .. 'index:metadata', number, metadata)
  call_or_repair('ZADD', own .. 'index:group:' .. group, position, number)
  call_or_repair('ZADD', own .. (index.is_failure and 'index:failed' or 'index:dead'), position, number)
  if index.is_failure then
    redis.pcall('HINCRBY', totals, 'bytes', bytes)
    redis.pcall('HINCRBY', totals, 'queue:' .. letter.queue, 1)
  end
end

-- Return the metadata of a letter, or nil if it is not in the index.
local function metadata_of(own, number)
  local is_valid, row = pcall(cjson.decode, redis.pcall('HGET', own .. 'index:metadata', number))
  if is_valid and type(row) == 'table' and #row >= 8 then
    return {group = row[1], is_failure = row[2] == 1, bytes = row[3], queue = row[4], position = row[8]}
  end
end

-- Remove a letter from the index, if it is there.
local function unindex_letter(own, number)
  local metadata = metadata_of(own, number)
  if not metadata then
    return
  end
  local members = own .. 'index:group:' .. metadata.group
  redis.call('HDEL', own .. 'index:metadata', number)
  redis.pcall('ZREM', own .. (metadata.is_failure and 'index:failed' or 'index:dead'), number)
  redis.pcall('ZREM', members, number)
  if redis.call('EXISTS', members) == 0 then
    redis.pcall('SREM', own .. 'index:groups', metadata.group)
  end
  if metadata.is_failure then
    redis.pcall('HINCRBY', own .. 'index:totals', 'bytes', -metadata.bytes)
    redis.pcall('HINCRBY', own .. 'index:totals', 'queue:' .. metadata.queue, -1)
  end
end

-- Store an envelope as a letter. `now` is the server's time in seconds. `letter` has the fields of `BuryVerdict` in
-- lease_scripts.py. Without `letter.index`, the message is parked.
local function bury(own, now, letter, raw)
  local queue = letter.queue
  local id = letter.task_id
  local task = letter.task
  local parked = not letter.index
  local last = call_or_repair('INCR', own .. 'dead-letters:sequence')
  if last == 1 then
    -- The counter may have been lost, so restart it from a number that no existing dead letter can have.
    last = math.floor(now * 1e6)
    redis.call('SET', own .. 'dead-letters:sequence', string.format('%d', last))
  end
  local number = string.format('%016d', last)
  local header = cjson.encode({
    queue, letter.level, id, task, letter.reason, parked and 1 or 0, letter.deliveries, letter.crashes,
  })
  call_or_repair('HSET', own .. 'dead-letters', number, header .. '\n' .. raw)
  local other = call_or_repair('HGET', own .. 'dead-letters:ids', id)
  if other then
    call_or_repair('SADD', own .. 'dead-letters-of:' .. id, number, other ~= '' and other or number)
  end
  redis.call('HSET', own .. 'dead-letters:ids', id, other and '' or number)
  local at = string.format('%.6f', now)
  if parked then
    call_or_repair('ZADD', own .. 'parked:' .. queue, at, number)
    call_or_repair('ZADD', own .. 'parked-task:' .. task, at, number)
    call_or_repair('SADD', own .. 'parked-tasks', task)
  else
    index_letter(own, now, number, letter, raw)
    if not letter.index.is_failure then
      call_or_repair('ZADD', own .. 'dead:' .. queue, at, number)
    end
  end
  call_or_repair('SADD', own .. 'queues', queue)
  local entry = entry_of(raw)
  if entry and is_ordered(entry) and call_or_repair('HEXISTS', own .. 'lanes-locked:' .. queue, entry) == 1 then
    if parked then
      lock_lane(own, queue, entry, 'parked ' .. number)
    else
      leave_lane(own, queue, entry)
    end
  end
end

-- Return up to `limit` dead letter numbers of a task id.
local function numbers_of(own, id, limit)
  local number = redis.call('HGET', own .. 'dead-letters:ids', id)
  if not number then
    return {}
  end
  return number == '' and redis.call('SRANDMEMBER', own .. 'dead-letters-of:' .. id, limit) or {number}
end

-- Return a dead letter's header and the offset at which it ends, or nil if it is malformed.
local function header_of(dead_letter)
  local cut = dead_letter and string.find(dead_letter, '\n', 1, true)
  local is_valid, row = pcall(cjson.decode, string.sub(dead_letter or '', 1, (cut or 1) - 1))
  if not (cut and is_valid and type(row) == 'table' and type(row[1]) == 'string' and type(row[3]) == 'string') then
    return nil
  end
  return {queue = row[1], level = row[2], task_id = row[3], task = row[4], is_parked = row[6] == 1, deliveries = row[7]}, cut
end

-- Remove a dead letter from all keys. Return its header (a table) and raw envelope, or nil if it does not exist. With
-- `is_revived`, a parked message keeps its position in its lane.
local function remove_dead_letter(own, number, is_revived)
  unindex_letter(own, number)
  local dead_letter = redis.call('HGET', own .. 'dead-letters', number)
  local header, cut = header_of(dead_letter)
  if not header then
    return nil
  end
  redis.call('HDEL', own .. 'dead-letters', number)
  redis.pcall('ZREM', own .. (header.is_parked and 'parked:' or 'dead:') .. header.queue, number)
  if header.is_parked then
    local task = tostring(header.task)
    redis.pcall('ZREM', own .. 'parked-task:' .. task, number)
    if redis.call('EXISTS', own .. 'parked-task:' .. task) == 0 then
      redis.pcall('SREM', own .. 'parked-tasks', task)
    end
  end
  local several = own .. 'dead-letters-of:' .. header.task_id
  redis.pcall('SREM', several, number)
  if redis.call('EXISTS', several) == 0 then
    redis.pcall('HDEL', own .. 'dead-letters:ids', header.task_id)
  end
  local raw = string.sub(dead_letter, cut + 1)
  local entry = header.is_parked and not is_revived and entry_of(raw)
  if entry and is_ordered(entry) then
    leave_lane(own, header.queue, entry)
  end
  return header, raw
end

-- Return whether a dead letter is parked, waiting for a worker that knows its task. Return nil if it does not exist.
local function is_parked(own, number)
  local header = header_of(redis.call('HGET', own .. 'dead-letters', number))
  return header and header.is_parked
end

-- Delete dead letters, or requeue them with their crash counts and failure records cleared: at the front of their list,
-- or last in their lane.
-- KEYS: the prefix of Celeriac's own keys; the global prefix.
-- ARGV: "drop", "revive" or "cancelled" (parked messages only); the priority separator; the result key prefix or ''; the
-- result database; the broker database; the last position to handle, or ''; the number of task ids; the ids; the task
-- names whose parked messages to include.
-- Handles at most 256 dead letters per id or name. Returns the number moved; 1 if more may remain; and then the key and
-- value of each compressed record, whose state the script cannot read.
--@include dead_letters
--@include envelopes
--@include maxmemory
--@include records
--@include wakeups
local own = KEYS[1]
local prefix = KEYS[2]
local what = ARGV[1]
local sep = ARGV[2]
local results = ARGV[3]
local results_db = ARGV[4]
local our_db = ARGV[5]
local until_position = tonumber(ARGV[6])
local named = tonumber(ARGV[7])
local numbers = {}
local chosen = {}
local more = 0
local function choose(number)
  local metadata = until_position and metadata_of(own, number)
  if not chosen[number] and not (metadata and tonumber(metadata.position) > until_position) then
    chosen[number] = true
    numbers[#numbers + 1] = number
  end
end
for nth = 8, 7 + named do
  local found = numbers_of(own, ARGV[nth], 256)
  more = #found == 256 and 1 or more
  for _, number in ipairs(found) do
    choose(number)
  end
end
for nth = 8 + named, #ARGV do
  local found = redis.call('ZREVRANGE', own .. 'parked-task:' .. ARGV[nth], 0, 255)
  more = #found == 256 and 1 or more
  for _, number in ipairs(found) do
    choose(number)
  end
end
-- Push the oldest last, so that it ends up at the front.
table.sort(numbers, function(one, other) return one > other end)
allow_at_maxmemory(own)
local moved = 0
local failed_ids = {}
local seen = {}
local unsure = {}
local for_lanes = {}
for _, number in ipairs(numbers) do
  if what ~= 'cancelled' or is_parked(own, number) then
    local header, raw = remove_dead_letter(own, number, what ~= 'drop')
    if header then
      moved = moved + 1
      if what ~= 'drop' then
        local queue = header.queue
        local level = header.level
        local deliveries = header.deliveries
        local list = list_key(prefix, sep, queue, level)
        -- A parked message keeps its run history.
        local _, _, _, history = read_marker(raw)
        raw = with_marker(raw, false, deliveries, 0, header.is_parked and history or 0)
        if not header.is_parked and entry_of(raw) then
          for_lanes[#for_lanes + 1] = {queue = queue, raw = raw}
        else
          requeue(own, list, queue, level, raw)
          notify_pollers(own, list)
        end
        -- A parked message has stored no failure, so a record under its id is not its own.
        if not header.is_parked and not seen[header.task_id] then
          seen[header.task_id] = true
          failed_ids[#failed_ids + 1] = header.task_id
        end
      end
    end
  end
end
for at = #for_lanes, 1, -1 do
  to_lane(own, for_lanes[at].queue, as_last(own, for_lanes[at].raw))
end
if what == 'revive' and results ~= '' and #failed_ids > 0 then
  if results_db ~= our_db then
    redis.call('SELECT', results_db)
  end
  for _, id in ipairs(failed_ids) do
    local record = record_at(results .. id)
    if record == REPLACEABLE then
      redis.call('DEL', results .. id)
    elseif record == UNREADABLE then
      unsure[#unsure + 1] = results .. id
      unsure[#unsure + 1] = redis.call('GET', results .. id) or '' -- on Kvrocks it may just have expired
    end
  end
  if results_db ~= our_db then
    redis.call('SELECT', our_db)
  end
end
return {moved, more, unpack(unsure)}

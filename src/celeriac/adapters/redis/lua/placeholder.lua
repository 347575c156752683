-- The placeholder that keeps a queue's first list from being empty. See placeholders.py.
local PLACEHOLDER_START = '{"celeriac_placeholder": '

-- Return the envelope. To other workers it is a call of a built-in task that does nothing.
local function placeholder_of(queue)
  local id = '"celeriac-placeholder"'
  return PLACEHOLDER_START .. 'true, "body": "W1tdLCB7fSwge31d", ' -- [[], {}, {}]
    .. '"content-encoding": "utf-8", "content-type": "application/json", '
    .. '"headers": {"lang": "py", "task": "celery.accumulate", "id": ' .. id .. ', "ignore_result": true}, '
    .. '"properties": {"correlation_id": ' .. id .. ', "body_encoding": "base64", '
    .. '"delivery_info": {"exchange": "", "routing_key": ' .. cjson.encode(queue) .. '}, '
    .. '"delivery_tag": ' .. cjson.encode('placeholder-' .. queue) .. '}}'
end

-- Return 1 if a list has the placeholder, else 0. It was the list's first message, so it is near the front.
local function count_placeholder(list, queue)
  return type(redis.pcall('LPOS', list, placeholder_of(queue), 'RANK', -1, 'MAXLEN', 2000)) == 'number' and 1 or 0
end

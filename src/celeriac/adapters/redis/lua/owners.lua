-- Return the ids of the calls in whose name a message runs. celeriac._core.model.marks.cancel_scope describes the header.
local function owners_of(raw)
  local owners = {}
  local _, name_end = string.find(raw, '"cancel_scope":', 1, true)
  local header = name_end and string.match(raw, '^ ?"([^"]*)"', name_end + 1)
  if header then
    for word in string.gmatch(header, ' ([^ !]+)') do
      owners[#owners + 1] = string.gsub(word, '%%(%x%x)', function(digits)
        return string.char(tonumber(digits, 16))
      end)
    end
  end
  return owners
end

-- Decodes a job's record. redis/store_prelude.py provides the field indexes, `new_record`, and the constants.
local DEFAULT_RECORD = new_record()

-- A quick test that rules out other format versions, without decoding the record.
local function has_record_header(value)
  local array_type, high_count, low_count = value:byte(1, 3)
  return array_type == RECORD_HEADER and low_count ~= nil and 256 * high_count + low_count >= MIN_RECORD_FIELDS
end

local UTF8_SEQUENCES = { -- RFC 3629, section 4
  '[\194-\223][\128-\191]',
  '\224[\160-\191][\128-\191]',
  '[\225-\236\238\239][\128-\191][\128-\191]',
  '\237[\128-\159][\128-\191]',
  '\240[\144-\191][\128-\191][\128-\191]',
  '[\241-\243][\128-\191][\128-\191][\128-\191]',
  '\244[\128-\143][\128-\191][\128-\191]',
}

local function is_utf8(text)
  if text:find('^[^\128-\255]*$') then
    return true
  end
  for _, sequence in ipairs(UTF8_SEQUENCES) do
    text = text:gsub(sequence, '.')
  end
  return not text:find('[\128-\255]')
end

-- Follows the types of `JobRecord`, so that a job that is listed as unreadable does not run.
local function is_valid_field(field, value)
  local value_type = type(value)
  if value_type ~= type(DEFAULT_RECORD[field]) then
    return false
  elseif value_type == 'string' then
    return is_utf8(value)
  elseif field == PROGRESS_PERCENT then
    return value <= 100
  end
  return value_type ~= 'number' or value % 1 == 0
end

-- Returns nil for a record that this release cannot read. An error would fail the other jobs of the call too.
-- Fields that a later release has appended are kept, and those that an earlier release lacked get their defaults.
local function decode_record(value)
  local is_decoded, record = pcall(cmsgpack.unpack, value)
  if not is_decoded or not has_record_header(value) or not IS_STATE[record[STATE]] then
    return nil
  end
  for field = 1, #DEFAULT_RECORD do
    local content = record[field]
    if content == nil and field > MIN_RECORD_FIELDS then
      record[field] = DEFAULT_RECORD[field]
    elseif content ~= DEFAULT_RECORD[field] and not is_valid_field(field, content) then
      return nil
    end
  end
  return record
end


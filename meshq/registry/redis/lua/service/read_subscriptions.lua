-- Lists the subscriptions of a service.
-- KEYS: see common.lua; KEYS[10] is the hash `subscriptions`.
-- ARGV: size limit of the reply.
-- Returns: msgpack of {now, all fields and values of the hash}.
return pack_reply({NOW, read_bounded_hash(KEYS[10], MAX_ENTRIES)})

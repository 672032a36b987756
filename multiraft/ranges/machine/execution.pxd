from multiraft.ranges.model.effects cimport is_packed, pack

cpdef _call(name, function, item, key, arguments, runner, deadline_s, inline_fields)
cpdef packed_effect(key, item)

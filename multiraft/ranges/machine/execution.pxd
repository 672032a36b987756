from multiraft.ranges.model.effects cimport is_packed, pack

cpdef packed_effect(key, item)

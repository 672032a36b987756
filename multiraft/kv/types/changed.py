"""A change of a collection as its clients know it: without checksums, slots and index entries."""

import struct

import attrs

from multiraft.kv.types import hashed, sets, sorted_sets, tags
from multiraft.ranges import Change


def visible(change: Change) -> Change:
    stored = change.fields.items()
    if change.tag == tags.HASH:
        at = len(hashed.stored_name(b""))
        fields = {name[at:]: value for name, value in stored}
    elif change.tag == tags.LIST:
        fields = change.fields
    elif change.tag == tags.SET:
        at = len(sets._MEMBER)
        fields = {name[at:]: slot and b"" for name, slot in stored if name.startswith(sets._MEMBER)}
    elif change.tag == tags.SORTED_SET:
        at = len(sorted_sets._name(b""))
        members = ((name, score) for name, score in stored if name.startswith(sorted_sets._MEMBER))
        try:
            fields = {name[at:]: score and b"%r" % sorted_sets._score(score) for name, score in members}
        except (OverflowError, struct.error):  # an application's function uses the same tag
            return change
    else:
        return change
    return attrs.evolve(change, value=b"", fields=fields)
